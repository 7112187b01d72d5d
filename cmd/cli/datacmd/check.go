package datacmd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/verify"
)

// checkCommand implements "keelson check". It examines a stopped server's data directory, or a consistent view of the --datastore database.
type checkCommand struct {
	opts config.Options // only the options for the store's location are used
	// database is the path of the database file. It is set by open, unless there is a --datastore.
	database string
}

// Check is "keelson check".
var Check = &command.Command{
	Name:    "check",
	Brief:   "look for damage",
	Summary: "Check a store for corruption, without changing it.",
	Examples: [2]string{
		"keelson check --data-dir /var/lib/keelson",
		"keelson check --datastore postgres://keelson@db/keelson",
	},
	Usage: []string{"[--data-dir DIR [--wal-dir DIR] | --datastore URL] [flags]"},
	Details: `To check a data directory, stop its server first. To check a Postgres database, you can leave the servers running.

The command prints a line for each fault, and then a summary of the store's contents. The exit code is 0 if the store is intact, 1
if there is a fault or the store could not be read, and 2 for wrong usage.

Each fault begins with a code for bug reports. A "position" is the number of an entry in the store's log of changes.

The command reads both the database and the Raft log. In a cluster, other members may have newer writes than the member that you
check.`,
	NewRunner: func() command.Runner { return new(checkCommand) },
}

// maxShown limits the number of printed findings. A badly damaged store has a finding for every entry.
const maxShown = 1000

func (c *checkCommand) Define(f *command.Flags) {
	resolve.DefineLocation(f, &c.opts, "check")
	f.Output("an object for each fault, and one for the summary")
}

func (c *checkCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if err := resolve.For(p.Flags).Location(&c.opts); err != nil {
		return err
	}
	log, err := c.open(ctx)
	if err != nil {
		return err
	}
	return errors.Join(c.walk(ctx, p, log), log.Close())
}

// open opens the store read-only. It creates no files if the store does not exist.
func (c *checkCommand) open(ctx context.Context) (datastore.Log, error) {
	if c.opts.Datastore == "" {
		if _, err := os.Stat(datadir.MemberDir(c.opts.DataDir)); err != nil {
			return nil, datadir.NoStore(c.opts.DataDir, err)
		}
		path, err := datadir.DatabasePath(c.opts.DataDir)
		if err != nil {
			return nil, err
		}
		if _, err := os.Stat(path); err != nil {
			return nil, fmt.Errorf("there is no store under %s: %w. If a server has used this directory, its database is lost. %s", c.opts.DataDir, err, repairAdvice)
		}
		c.database = path
	}
	return datastore.Open(ctx, c.opts, slog.New(slog.DiscardHandler), true)
}

func (c *checkCommand) walk(ctx context.Context, p *command.Program, log datastore.Log) error {
	out := checkOutput{Printer: p.Printer()}
	out.Bar.Set("checking the database")
	sum, err := walkLog(ctx, log, out.Bar, out.finding)
	if sum.Findings > 0 || errors.Is(err, drivers.ErrCorrupt) {
		defer fmt.Fprintln(p.Stderr, c.remedy())
	}
	if sum.Findings > 0 && !out.JSON {
		fmt.Fprintln(p.Stderr, legend)
	}
	if err != nil {
		return errors.Join(err, out.Err)
	}
	if log.LostRaftLog() {
		out.summary("incomplete", sum)
		return errors.New("the Raft log of this store, which may have newer data, is missing: did the server have a --wal-dir?")
	}
	if shared, ok := log.(drivers.Shared); ok && sum.Findings == 0 {
		if err := loss.CheckLog(ctx, shared); errors.As(err, new(*loss.Error)) {
			out.summary("incomplete", sum)
			return fmt.Errorf("%w. Restore a backup, or run keelson datastore accept (on a host: keelson store accept)", err)
		} else if err != nil {
			return err
		}
	}
	out.summary("sound", sum)
	if log.EndUncertain() {
		fmt.Fprintf(p.Stderr, "warning: the end of the Raft log is uncertain: writes after revision %d may be missing here. A crash alone loses no synced write, but a failing disk can.\n", sum.Revision)
	}
	if sum.Members > 1 && c.opts.Datastore == "" {
		fmt.Fprintf(p.Stderr, "note: this member's Raft log may have writes after revision %d. They are not counted, because its files do not show yet that "+
			"a quorum has them.\n", sum.Revision)
	}
	if sum.Unchecked > 0 {
		fmt.Fprintf(p.Stderr, "warning: the entries up to position %d have no checksums yet, so changed bytes in them go unnoticed. A server of this version adds the checksums while it runs.\n", sum.Unchecked)
	}
	if out.Err == nil && sum.Findings > 0 {
		return command.ErrReported
	}
	return out.Err
}

// walkLog checks a whole log, and shows the progress. It calls report for each finding.
func walkLog(ctx context.Context, log drivers.Log, bar *display.ProgressLine, report func(verify.Finding)) (verify.Summary, error) {
	defer bar.Clear()
	progress := func(done, total int64) {
		if total != 0 && bar.Due() {
			bar.Set(fmt.Sprintf("checking the log: %3d %%", 100*done/total))
		}
	}
	return verify.Walk(ctx, log, verify.Options{Report: report, Progress: progress})
}

// remedy says what to do about findings.
func (c *checkCommand) remedy() string {
	if c.opts.Datastore != "" {
		return "The store is damaged. keelson repair --from can take values from a backup. Overwriting or deleting a key loses its value. See docs/emergencies/damaged.md."
	}
	return fmt.Sprintf("The store in %s is damaged. %s", c.database, repairAdvice)
}

// legend explains the lines of the findings. It goes to stderr, because scripts read those lines.
const legend = "Each line above is a fault. Its first word is a code for bug reports, and a position is the number of an entry in the store's log."

const repairAdvice = "keelson repair shows the remedies, and changes nothing without --apply."

// checkOutput prints the findings and the summary.
type checkOutput struct {
	display.Printer
	shown int
}

func (o *checkOutput) finding(f verify.Finding) {
	if o.shown++; o.shown <= maxShown {
		o.Print(f, f.String())
	}
}

// summary prints the last line. If there are findings, the line begins with their count. Otherwise it begins with verdict.
func (o *checkOutput) summary(verdict string, s verify.Summary) {
	if more := o.shown - maxShown; more > 0 && !o.JSON {
		o.Print(nil, fmt.Sprintf("... and %d more", more))
	}
	if s.Findings > 0 {
		verdict = human.Count(s.Findings, "finding")
	}
	o.Print(s, fmt.Sprintf("%s: %s up to position %d (scrubbed up to %d), revision %d with %s kept, %s, %s, %s, %s, %s, %s",
		verdict, human.Count(s.Entries, "entry"), s.Position, s.Scrubbed, s.Revision, human.Count(s.Revisions, "revision"), display.CompactedAt(s.Compact),
		human.Count(s.Keys, "key"), human.Count(s.Leases, "lease"), human.Count(s.Users, "user"), human.Count(s.Roles, "role"), human.Count(s.Members, "member")))
}
