package datacmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/rewind"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/kube"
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
	resolve.DefineKeys(f, &o.Keys)
	f.Own("--to MOMENT", "the moment to go back to. With --from, \"latest\" means the newest moment in the backup", func(text string) error {
		c.to = text
		return resolve.SetMomentOrLatest(f, &o.To)(text)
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
	if err := resolve.CheckQuotes(f, args); err != nil {
		return err
	}
	if f.Given("prefix") {
		args = append(args, c.prefix)
	}
	switch err := cmp.Or(resolve.CompleteKeys(&o.Keys, args), f.CheckApply()); {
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
	from, err := resolve.FindSource(ctx, p, o)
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
		resolve.NoteNewerSnapshot(ctx, p, c.opts.From, c.opts.To)
	}
	resolve.EchoMoment(p, "--to", c.opts.To)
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
		p.Note(fmt.Sprintf("Revision %d deleted %s. To bring that back too, use --to %d.", revision, human.PrintableName(plan.JustDeleted), revision-1))
	}
	return errors.Join(err, out.err)
}

// maxListed is the number of keys above which the text has a summary instead of a line for each key.
const maxListed = 200

// rewindOutput is the rewind.Observer that prints the plan and the result, as text or JSON.
type rewindOutput struct {
	program *command.Program
	list    bool // print every key
	meter   func(step string, done, total int64)
	err     error

	groups *rewindGroups
	lines  int      // the number of lines that the plan has
	held   []string // its first maxListed lines
	late   int      // the number of keys that appeared after the plan was made
}

// print prints v as JSON unless it is nil, or the line unless it is empty.
func (o *rewindOutput) print(v any, line string) {
	if json := o.program.WantsJSON(); json && v != nil || !json && line != "" {
		o.err = cmp.Or(o.err, o.program.Result(v, line))
	}
}

func (o *rewindOutput) Progress(step string, done, total int64) { o.meter(step, done, total) }

func (o *rewindOutput) Note(text string) { o.program.Note(text) }

func (o *rewindOutput) Begin(t rewind.Target) {
	moment := fmt.Sprint("revision ", t.Revision)
	if t.UnixMs != 0 {
		moment += ", of " + display.Time(t.UnixMs)
	}
	if t.In != "" {
		moment += ", in the " + t.In
	}
	o.print(nil, fmt.Sprintf("%s as of %s; the current revision is %d", human.PrintableName(o.groups.prefix), moment, t.Current))
}

// rewindJSON is the format of a key with --json.
type rewindJSON struct {
	What rewind.Action `json:"what"`
	Key  string        `json:"key"`
	// KeyBytes is set if the key is not printable.
	KeyBytes []byte `json:"key_base64,omitempty"`
	// Then and Now are the key's earlier and current mod revisions. 0 means that the key is absent.
	// For a conflict, Then is the mod revision that the transaction expected.
	Then  int64  `json:"then"`
	Now   int64  `json:"now"`
	Time  string `json:"time,omitempty"`
	Bytes int    `json:"bytes"`
	// Terminating is set if the written value has a deletionTimestamp.
	Terminating bool `json:"terminating,omitempty"`
}

func (o *rewindOutput) Step(s *rewind.Step) {
	j := &rewindJSON{What: s.Action, Key: string(s.Key), KeyBytes: human.BinaryKey(s.Key), Then: s.Then, Now: s.Now, Bytes: s.Size}
	line := fmt.Sprintf("%-13s  %s", s.Action, human.PrintableName(j.Key))
	if s.Then != 0 {
		j.Time = display.Time(s.UnixMs)
		line += fmt.Sprintf("  (%s of revision %d, %s)", human.Count(j.Bytes, "byte"), j.Then, j.Time)
	}
	if j.Terminating = s.Terminating; s.Terminating {
		line += "  terminating"
	}
	switch s.Action {
	case rewind.AsItWas, rewind.NewerKept:
		line = ""
	case rewind.LeftAlone:
		line += fmt.Sprintf("  its lease %x no longer exists", s.Lease)
	}
	if o.program.WantsJSON() || o.list || line == "" {
		o.print(j, line)
		return
	}
	o.groups.add(j.Key, s.Action)
	if o.lines++; o.lines <= maxListed {
		o.held = append(o.held, line)
	}
}

// endPlan prints the lines that Step has held back, or their summary.
func (o *rewindOutput) endPlan() {
	if o.lines > maxListed {
		o.print(nil, fmt.Sprintf("%s\n--list prints each of these %d keys.", o.groups, o.lines))
		return
	}
	for _, line := range o.held {
		o.print(nil, line)
	}
}

func (o *rewindOutput) Conflict(s *rewind.Step, now int64) {
	j := &rewindJSON{What: "conflict", Key: string(s.Key), KeyBytes: human.BinaryKey(s.Key), Then: s.Now, Now: now}
	o.print(j, fmt.Sprintf("%-13s  %s  (now at revision %d, expected %d)", j.What, human.PrintableName(j.Key), now, j.Then))
}

// Appeared reports a missing key that somebody else has created since the plan was made.
func (o *rewindOutput) Appeared(s *rewind.Step, now int64) {
	j := &rewindJSON{What: rewind.NewerKept, Key: string(s.Key), KeyBytes: human.BinaryKey(s.Key), Then: s.Then, Now: now, Bytes: s.Size}
	line := fmt.Sprintf("%-13s  %s  (somebody created it meanwhile, and it is at revision %d)", j.What, human.PrintableName(j.Key), now)
	if o.late++; o.late > maxListed && !o.list {
		line = ""
	}
	o.print(j, line)
}

func (o *rewindOutput) summary(plan *rewind.Plan) {
	s := &plan.Summary
	line := fmt.Sprintf("%d created again, %d changed back, %d deleted, %d left alone, %d as they were", s.Created, s.Changed, s.Deleted, s.LeftAlone, s.Same)
	if s.Kept > 0 {
		line += fmt.Sprintf(", %d newer kept", s.Kept)
	}
	switch {
	case s.Keys == 0 && !s.Applied:
		line += "; there is nothing to do"
	case s.Applied && s.Terminating > 0:
		line += fmt.Sprintf("; wrote %s in %s, but Kubernetes will delete %s again: %s",
			human.Count(s.Keys, "key"), human.Count(s.Transactions, "transaction"), human.Count(s.Terminating, "key"), plan.Advice)
	case plan.Futile:
		line += "; Kubernetes would delete all that this brings back: " + plan.Advice
	case s.Applied:
		line += fmt.Sprintf("; done for %s in %s", human.Count(s.Keys, "key"), human.Count(s.Transactions, "transaction"))
	default:
		if s.Terminating > 0 {
			line = fmt.Sprintf("Kubernetes would delete %s again: %s\n%s", human.Count(s.Terminating, "key"), plan.Advice, line)
		}
		line += fmt.Sprintf("; this takes %s. Nothing has been changed yet: %s --apply does it.", human.Count(s.Transactions, "transaction"), s.Flags())
	}
	o.print(s, line)
}

// maxGroupRows is the length of a table of the summary. One more row adds up the smaller groups.
const maxGroupRows = 20

// rewindGroups counts the actions of a plan for the summary. It groups the keys of Kubernetes by resource and by namespace.
// It groups other keys by the next part of their path.
type rewindGroups struct {
	prefix, registry                string
	resources, namespaces, prefixes groupTable
}

type groupTable map[string]*rewind.Counts

func newRewindGroups(keys history.Keys) *rewindGroups {
	g := &rewindGroups{prefix: keys.Prefix, registry: kube.Registry, resources: groupTable{}, namespaces: groupTable{}, prefixes: groupTable{}}
	if keys.Namespace != "" {
		g.registry = keys.Prefix
	}
	return g
}

func (g *rewindGroups) add(key string, action rewind.Action) {
	if rest, ok := strings.CutPrefix(key, g.registry); ok {
		resource, namespace := kube.PlaceOf(rest)
		g.resources.add(resource, action)
		g.namespaces.add(cmp.Or(namespace, "(none)"), action)
		return
	}
	rest := strings.TrimLeft(key[min(len(g.prefix), len(key)):], "/")
	if part, _, ok := strings.Cut(rest, "/"); ok {
		rest = rest[len(part)+1:]
	}
	g.prefixes.add(key[:len(key)-len(rest)], action)
}

func (t groupTable) add(name string, action rewind.Action) {
	if t[name] == nil {
		t[strings.Clone(name)] = new(rewind.Counts)
	}
	t[name].Add(action)
}

func (g *rewindGroups) String() string {
	return g.resources.text("RESOURCE") + g.namespaces.text("NAMESPACE") + g.prefixes.text("PREFIX")
}

// text returns the table after an empty line, with the largest group first.
func (t groupTable) text(title string) string {
	if len(t) == 0 {
		return ""
	}
	total := func(n *rewind.Counts) int { return n.Created + n.Changed + n.Deleted + n.LeftAlone }
	names := slices.SortedFunc(maps.Keys(t), func(a, b string) int { return cmp.Or(total(t[b])-total(t[a]), cmp.Compare(a, b)) })
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintf(w, "\nCREATED AGAIN\tCHANGED BACK\tDELETED\tLEFT ALONE\t  %s\n", title)
	row := func(n *rewind.Counts, name string) {
		fmt.Fprintf(w, "%d\t%d\t%d\t%d\t  %s\n", n.Created, n.Changed, n.Deleted, n.LeftAlone, name)
	}
	var rest rewind.Counts
	for i, name := range names {
		n := t[name]
		if i < maxGroupRows {
			row(n, human.PrintableName(name))
			continue
		}
		rest.Created, rest.Changed, rest.Deleted, rest.LeftAlone = rest.Created+n.Created, rest.Changed+n.Changed, rest.Deleted+n.Deleted, rest.LeftAlone+n.LeftAlone
	}
	if len(names) > maxGroupRows {
		row(&rest, "("+human.Count(len(names)-maxGroupRows, "other")+")")
	}
	_ = w.Flush() // a strings.Builder does not fail
	return b.String()
}
