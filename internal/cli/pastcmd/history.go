package pastcmd

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/cli/resolve"
)

// History is "keelson history".
var History = &command.Command{
	Name:    "history",
	Brief:   "show what changed, and when",
	Summary: "Show what changed under a prefix, and when.",
	Examples: [2]string{
		"keelson history --namespace shop --since 2h",
		"keelson history /registry/secrets/ --from /mnt/backups --limit 20",
	},
	Usage: []string{
		"PREFIX [flags]",
		"--namespace NAMESPACE [flags]",
		"PREFIX --from SOURCE [flags]",
		"PREFIX --local --from-backup [flags]",
	},
	Details: `The prefix "" means all keys. Compacted changes are shown too, for as long as the server's --history-retention keeps
them. Kubernetes objects are shown as YAML.

A delete that removed many keys is shown as one line, and counts as one change for --limit. To list each key, use --expand,
--diff, -w json or -w yaml.

With --from the command reads a backup or a snapshot instead, and needs no server. Use --since or --limit to reduce how much of a
large backup is read.

A MOMENT is ` + source.MomentForms + `. A time without a time zone is in this machine's local time.`,
	MaxArgs:   command.AnyNumber,
	Synonyms:  []string{"log"},
	NewRunner: func() command.Runner { return new(historyCommand) },
}

const formatYAML = "yaml"

type historyCommand struct {
	client       resolve.Client
	source       resolve.Source
	query        history.Query
	diff, expand bool
}

func (c *historyCommand) Define(f *command.Flags) {
	q := &c.query
	flaggroup.DefinePrefix(f)
	flaggroup.DefineKeys(f, &q.Keys)
	f.Own("--since MOMENT", "only changes after this moment", flaggroup.SetMoment(f, &q.Since))
	f.Own("--until MOMENT", "only changes up to this moment", flaggroup.SetMoment(f, &q.Until))
	f.Own("--limit N", "show only the last N changes. With --since, show the first N instead, unless --newest-first is given", &q.Limit)
	f.Own("--newest-first", "show the newest change first", &q.NewestFirst)
	f.Own("--diff", "show a diff of each change", &c.diff)
	f.Own("--expand", "list every key of a delete that removed many keys", &c.expand)
	f.Output("an object for each change. JSON and YAML have the values", command.FormatTable, formatYAML)
	c.source.Offline = true
	c.source.DefineOptional(f)
	c.client.Define(f)
}

// complete checks the flags, and fills in the query.
func (c *historyCommand) complete(f *command.Flags, args []string) error {
	q := &c.query
	if err := flaggroup.CheckQuotes(f, args); err != nil && (f.Given("since") || f.Given("until")) {
		return err
	}
	switch {
	case c.source.Given() && c.client.GivenFlag() != "":
		return command.UsageError("--%s is for a running server, but the history of a backup or a snapshot needs none: leave out one of the two", c.client.GivenFlag())
	case q.Limit < 0:
		return command.UsageError("--limit must not be negative")
	case c.diff && (f.Format == command.FormatJSON || f.Format == command.FormatTable || q.NewestFirst):
		return command.UsageError("--diff cannot be used with -w json, -w table or --newest-first")
	case c.diff:
		q.Detail = history.WithPrevious
	case f.Format == command.FormatJSON || f.Format == formatYAML:
		q.Detail = history.WithValues
	case c.expand:
		q.Detail = history.KeysOnly
	}
	return flaggroup.CompleteKeys(&q.Keys, args)
}

func (c *historyCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if err := c.complete(p.Flags, args); err != nil {
		return err
	}
	flaggroup.EchoMoment(p, "--since", c.query.Since)
	flaggroup.EchoMoment(p, "--until", c.query.Until)
	out := &historyOutput{w: p.Stdout, format: p.Flags.Format, query: &c.query, values: display.NewDecoder()}
	defer out.values.Close()
	flush := func() error { return nil }
	if out.format == command.FormatTable {
		table := display.NewTable(p.Stdout, "REVISION", "TIME", "CHANGE", "KEY", "REMARKS")
		out.w, flush = table, table.Flush
	}
	c.query.Item = func(item history.Item) error {
		p.Progress().Clear()
		return out.show(ctx, item)
	}
	read := c.fromServer
	if c.source.Given() {
		read = c.fromSource
	}
	notes, err := read(ctx, p)
	if err != nil {
		return err
	}
	p.Progress().Clear()
	defer p.Note(notes...)
	return flush()
}

// fromServer returns sentences on which history the server has.
func (c *historyCommand) fromServer(ctx context.Context, _ *command.Program) (notes []string, _ error) {
	if err := c.source.Refuse(); err != nil {
		return nil, err
	}
	conn, _, err := c.client.Connect(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	extent, err := history.FromServer(ctx, conn, c.query)
	notes = append(notes, fmt.Sprintf("The log has all changes from revision %d on; the current revision is %d, %s.",
		extent.GetCompleteRevision(), extent.GetRevision(), display.CompactedAt(extent.GetCompactRevision())))
	if extent.GetPartial() {
		notes = append(notes, "Keys that the user may not read are left out.")
	}
	return notes, err
}

func (c *historyCommand) fromSource(ctx context.Context, p *command.Program) (notes []string, _ error) {
	o, err := c.source.Options()
	if err != nil {
		return nil, err
	}
	from, err := flaggroup.FindSource(ctx, p, o)
	if err != nil {
		return nil, err
	}
	defer from.Close()
	c.query.Note = func(text string) { p.Note(text) }
	c.query.Status = func(text string) {
		if p.Progress().Due() {
			p.Progress().Set(text)
		}
	}
	coverage, err := history.FromSource(ctx, from, c.query)
	return describeCoverage(from.Noun, coverage), err
}

// maxOtherSpans limits how many other spans describeCoverage names.
const maxOtherSpans = 5

// describeCoverage says which history a source has, and how to see what was cut off.
func describeCoverage(noun string, c history.Coverage) []string {
	if !c.Timed {
		return []string{fmt.Sprintf("The %s has all changes from revision %d on, and ends at revision %d. It has no times and no users.",
			noun, c.Span.First.Revision+1, c.Span.Last.Revision)}
	}
	lines := []string{fmt.Sprintf("Timeline %s of the %s has all changes after %s, up to %s.", c.Span.Timeline, noun, c.Span.First, c.Span.Last)}
	switch {
	case c.Cut && c.FromBase:
		lines = append(lines, "Of earlier changes it has only the last one of each key that still existed, without a time or a user.")
	case c.Cut:
		lines = append(lines, "The history is cut there: --since is earlier than that.")
	}
	for i, s := range c.Others {
		if i == maxOtherSpans {
			return append(lines, "keelson backup list shows more.")
		}
		lines = append(lines, fmt.Sprintf("--timeline %s --until %d shows the changes after %s, up to %s.", s.Timeline, s.Last.Revision, s.First, s.Last))
	}
	return lines
}
