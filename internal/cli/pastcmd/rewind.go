package pastcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/rewind"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/cli/resolve"
)

// Rewind is "keelson rewind".
var Rewind = &command.Command{
	Name:    "rewind",
	Brief:   "undo changes to keys",
	Summary: "Roll the keys under a prefix back to an earlier point in time.",
	Examples: [2]string{
		"keelson rewind --namespace shop --to 10m",
		"keelson rewind --namespace shop --to 5120 --from /mnt/backups --only-deleted --apply",
	},
	Usage: []string{
		"[--prefix] PREFIX --to MOMENT [--apply] [flags]",
		"--namespace NAMESPACE --to MOMENT [--apply] [flags]",
		"--namespace NAMESPACE --to MOMENT --from SOURCE [--only-deleted] [--apply] [flags]",
	},
	Details: `Deleted keys are created again, changed keys get their old values, and keys that were created since then are deleted.
These are ordinary writes, with new revisions. Without --apply the command only prints what it would do. With --only-deleted it
creates the missing keys, and touches no other key.

The server's --history-retention says how far back you can go. To go back further, name a backup or a snapshot with --from.
The old keys then come from there. A snapshot file needs no --to.

A MOMENT is ` + source.MomentForms + `. A time without a time zone is in this machine's local time.

With --apply, give a revision or an absolute time, because "2h ago" means a different time on each run. The last line of the dry
run shows the revision to use.

Each Kubernetes object is written in a transaction of its own, because kube-apiserver expects one object in a revision. Other
keys are written in transactions of at most --max-txn-ops keys and about one megabyte. The dry run says how many transactions are
needed. A transaction is refused if another client has changed one of its keys since the command listed them. Other transactions
are not rolled back. In that case, rewind to the same revision again. Do a dry run first, because the new plan also undoes what
other clients have changed in the meantime. A Kubernetes object that changes after the first write is overwritten, because
controllers answer each write at once. If an object with another UID has taken the name, it is deleted first, so that Kubernetes
removes its dependents. The plan lists that as "changed back".

Kubernetes deletes an object again if it was already terminating at that moment, and a namespace with all its contents. The command
then names the last revision before the deletion began. It refuses --apply if no other key would be brought back.

The exit code is 1 if anything was refused or failed, or if no key matches.`,
	MaxArgs:   command.AnyNumber,
	Synonyms:  []string{"undo"},
	NewRunner: func() command.Runner { return new(rewindCommand) },
}

// usualMaxOps is etcd's default of --max-txn-ops.
const usualMaxOps = 128

type rewindCommand struct {
	client resolve.Client
	source resolve.Source
	opts   rewind.Options
	prefix string
	to     string // --to, as it was typed
	list   bool
}

func (c *rewindCommand) Define(f *command.Flags) {
	o := &c.opts
	o.MaxOps = usualMaxOps
	f.BareAtEnd = "--prefix" // etcdctl's "PREFIX --prefix"
	f.Own("--prefix PREFIX", `the keys that begin with PREFIX. "" means all keys`, &c.prefix)
	flaggroup.DefineKeys(f, &o.Keys)
	f.Own("--to MOMENT", "the moment to go back to. With --from, \"latest\" means the newest moment in the backup", func(text string) error {
		c.to = text
		return flaggroup.SetMomentOrLatest(f, &o.To)(text)
	})
	f.Own("--only-deleted", "only create the keys that are missing. Change and delete nothing", &o.OnlyDeleted)
	f.Apply(&o.ToApply)
	f.Own("--force", "also overwrite keys that another client has changed since the command listed them. Write terminating objects even if there are no others", &o.Force)
	f.Own("--other-store", "write the keys even if the source seems to be a backup of a different store", &o.OtherStore)
	f.Own("--max-txn-ops N", fmt.Sprintf("the largest number of keys in a transaction; %d if not given, or fewer if the server's limit is lower", usualMaxOps), &o.MaxOps)
	f.Own("--list", fmt.Sprintf("print a line for each key. Otherwise a rewind of more than %d keys prints a summary", maxListed), &c.list)
	f.Output("an object for each key, and one for the summary")
	c.source.DefineOptional(f)
	c.client.Destructive = true
	c.client.Define(f)
}

const dryRunFirst = "Run the command without --apply first: its last line names the revision"

// complete checks the flags, and fills in the keys.
func (c *rewindCommand) complete(f *command.Flags, args []string) error {
	o := &c.opts
	if err := flaggroup.CheckQuotes(f, args); err != nil {
		return err
	}
	if f.Given("prefix") {
		args = append(args, c.prefix)
	}
	switch err := cmp.Or(flaggroup.CompleteKeys(&o.Keys, args), f.CheckApply()); {
	case err != nil:
		return err
	case o.OtherStore && !c.source.Given():
		return command.UsageError("--other-store needs --from")
	case source.IsLatest(c.to) && !c.source.Given():
		return command.UsageError("--to latest needs --from")
	case source.IsAgo(c.to) && o.ToApply:
		return command.UsageError("--apply needs a revision or a time, not how long ago. " + dryRunFirst)
	case o.MaxOps < 1:
		return command.UsageError("--max-txn-ops must be at least 1")
	case o.Force && !o.ToApply:
		return command.UsageError("--force can only be used with --apply")
	case o.Force && o.OnlyDeleted:
		return command.UsageError("--force and --only-deleted cannot be used together: --only-deleted never overwrites a key")
	}
	if o.Keys.Namespace != "" && !strings.HasSuffix(o.Keys.Prefix, "/") {
		o.Keys.Prefix += "/"
	}
	return nil
}

// checkMoment is for a past whose newest moment moves. --apply must write what the dry run has shown.
func (c *rewindCommand) checkMoment() error {
	switch {
	case c.to == "":
		return command.UsageError("--to is required")
	case source.IsLatest(c.to) && c.opts.ToApply:
		return command.UsageError("--apply needs a revision or a time, because the latest moment moves. " + dryRunFirst)
	}
	return nil
}

// findSource returns nil without a source.
func (c *rewindCommand) findSource(ctx context.Context, p *command.Program) (*source.Source, error) {
	if !c.source.Given() {
		return nil, cmp.Or(c.source.Refuse(), c.checkMoment())
	}
	o, err := c.source.Options()
	if err != nil {
		return nil, err
	}
	from, err := flaggroup.FindSource(ctx, p, o)
	if err == nil && !from.Fixed && c.checkMoment() != nil {
		return nil, errors.Join(c.checkMoment(), from.Close())
	}
	return from, err
}

func (c *rewindCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	if err := c.complete(p.Flags, args); err != nil {
		return err
	}
	if c.opts.From, err = c.findSource(ctx, p); err != nil {
		return err
	}
	if c.opts.From != nil {
		defer c.opts.From.Close()
		flaggroup.NoteNewerSnapshot(ctx, p, c.opts.From, c.opts.To)
	}
	flaggroup.EchoMoment(p, "--to", c.opts.To)
	conn, _, err := c.client.Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	out := &rewindOutput{program: p, list: c.list, meter: p.Progress().Meter(display.Keys), groups: newRewindGroups(c.opts.Keys)}
	c.opts.Observer = out
	plan, err := rewind.NewPlan(ctx, conn, c.opts)
	if err != nil {
		return err
	}
	defer plan.Close()
	out.endPlan()
	if plan.ToApply {
		err = plan.Apply(ctx)
	}
	out.summary(plan)
	if revision := plan.Summary.Revision; plan.JustDeleted != "" && !plan.ToApply {
		p.Note(fmt.Sprintf("Revision %d deleted %s. To bring that back too, use --to %d.", revision, printable.Name(plan.JustDeleted), revision-1))
	}
	return errors.Join(err, out.err)
}
