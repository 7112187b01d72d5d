package datacmd

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/damage/repair"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/verify"
)

type repairCommand struct {
	opts   config.Options // the store's location
	source resolve.Source
	to     source.Moment
	apply  bool
}

// Repair is "keelson repair".
var Repair = &command.Command{
	Name:    "repair",
	Brief:   "repair damaged files",
	Summary: "Repair the damaged files of a stopped server.",
	Examples: [2]string{
		"keelson repair --data-dir /var/lib/keelson",
		"keelson repair --data-dir /var/lib/keelson --from /mnt/backups --apply",
	},
	Usage: []string{"[--data-dir DIR [--wal-dir DIR] | --datastore URL] [--from SOURCE] [--apply]"},
	Details: `Run it first without --apply: it then changes nothing, and lists what is damaged and what the repair would lose. If
something would be lost, run it again with --from and your continuous backup or newest snapshot.

With --apply, the command writes new files, verifies them, and moves the old files to a directory whose name it prints. It needs
enough free disk space for a second copy of the database. If data was lost, it raises the revision, so that all clients relist.

A member of a cluster is repaired only if the repair loses nothing. Otherwise the command changes nothing, and says how to replace
the member. With --datastore, the command can only replace damaged values from a backup, and the servers may keep running.

The exit code is 0 if the store is intact or was repaired, 1 if it is still damaged or could not be read, and 2 for wrong usage.`,
	NewRunner: func() command.Runner { return new(repairCommand) },
}

func (c *repairCommand) Define(f *command.Flags) {
	resolve.DefineLocation(f, &c.opts, "repair values in")
	f.Apply(&c.apply)
	f.Own("--to MOMENT", "use a continuous backup only up to this moment", resolve.SetMomentOrLatest(f, &c.to))
	f.Output("an object for each line, and one for the summary")
	c.source.DefineOptional(f)
}

// findSource returns nil without a source.
func (c *repairCommand) findSource(ctx context.Context, p *command.Program) (*source.Source, error) {
	switch {
	case c.source.Given():
	case p.Flags.Given("to"):
		return nil, command.UsageError("--to is for a continuous backup: give --from too")
	default:
		return nil, c.source.Refuse(resolve.BucketFlags...)
	}
	o, err := c.source.Options()
	if err != nil {
		return nil, err
	}
	from, err := resolve.FindSource(ctx, p, o)
	if err != nil && p.Flags.Given("from") {
		err = fmt.Errorf("--from: %w", err)
	}
	return from, err
}

func (c *repairCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if err := cmp.Or(p.Flags.CheckApply(), resolve.For(p.Flags).Location(&c.opts)); err != nil {
		return err
	}
	from, err := c.findSource(ctx, p)
	if err != nil {
		return err
	}
	if from != nil {
		defer from.Close()
	}
	out := p.Printer()
	report, err := c.mend(ctx, repair.Options{
		DataDir: c.opts.DataDir, WALDir: c.opts.WALDir, Apply: c.apply, Progress: out.Bar.Set, Machine: p.Machine,
		From: from, At: c.to, Opened: func(s *source.State) { p.Note(s.Notes...) },
	})
	c.printItems(&out, report.Items)
	if err != nil {
		return err
	}
	c.printSummary(&out, report)
	if report.EndUncertain {
		fmt.Fprintf(p.Stderr, "warning: the end of the Raft log is uncertain: writes after revision %d may be missing here. A crash alone loses no synced write, but a failing disk can.\n", report.Store.Revision)
	}
	if !report.Sound && !report.Applied {
		return cmp.Or(out.Err, command.ErrReported)
	}
	return out.Err
}

func (c *repairCommand) mend(ctx context.Context, o repair.Options) (repair.Report, error) {
	if c.opts.Datastore != "" {
		return repair.Datastore(ctx, c.opts, o)
	}
	return repair.Run(ctx, o)
}

// printItems prints each item. As text, the number of mended keys is limited, but every loss is shown.
func (c *repairCommand) printItems(out *display.Printer, items []repair.Item) {
	mended := 0
	for _, item := range items {
		line := string(item.Outcome) + ": "
		if item.Key != "" {
			line += "key " + human.PrintableName(item.Key) + ": "
		}
		if item.Outcome == repair.Mended && item.Key != "" && !out.JSON {
			if mended++; mended > maxShown {
				continue
			}
		}
		out.Print(struct {
			Outcome   repair.Outcome `json:"outcome"`
			Key       string         `json:"key,omitempty"`
			KeyBase64 []byte         `json:"key_base64,omitempty"`
			Revision  int64          `json:"revision,omitempty"`
			Until     int64          `json:"until_revision,omitempty"`
			Text      string         `json:"text"`
		}{item.Outcome, item.Key, human.BinaryKey([]byte(item.Key)), item.Revision, item.Until, item.Text}, line+human.Escape(item.Text))
	}
	if mended > maxShown {
		out.Print(nil, fmt.Sprintf("mended: ... and %d more", mended-maxShown))
	}
}

func (c *repairCommand) printSummary(out *display.Printer, r repair.Report) {
	store := fmt.Sprintf("revision %d, %s, %s", r.Store.Revision, human.Count(r.Store.Keys, "key"), human.Count(r.Store.Leases, "lease"))
	verdict, lines := "repairable", []string{"", "Nothing was changed: the lines above are a plan. The repair would lose nothing, and leave " + store + "."}
	switch {
	case r.Sound:
		verdict, lines = "sound", []string{"sound: there is nothing to repair: " + store}
	case r.Applied && len(r.Kept) == 0:
		verdict, lines = "repaired", []string{"", "The store is repaired and checked: " + store + "."}
	case r.Applied:
		verdict, lines = "repaired", []string{"", "The store is repaired and checked: " + store + ".",
			"The old files are in " + strings.Join(r.Kept, " and ") + ". Delete them when all is well.",
			"Start the server with its usual flags. Then make a backup, and examine the disk."}
	case r.Loses:
		lines[1] = "Nothing was changed: the lines above are a plan. The repair would lose what is listed above, and leave " + store + "."
		if !c.source.Given() {
			lines = append(lines, "A backup may save more: add --from with a snapshot, or with the destination of a continuous backup.")
		}
		fallthrough
	default:
		lines = append(lines, "To repair, run the same command with --apply.")
	}
	out.Print(struct {
		Verdict string         `json:"verdict"`
		Loses   bool           `json:"loses_data"`
		Kept    []string       `json:"old_files,omitempty"`
		Store   verify.Summary `json:"store"`
	}{verdict, r.Loses, r.Kept, r.Store}, lines...)
}
