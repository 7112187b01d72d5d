package datacmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"

	"github.com/rogpeppe/go-internal/diff"
	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/server/history/historypb"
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
	resolve.DefinePrefix(f)
	resolve.DefineKeys(f, &q.Keys)
	f.Own("--since MOMENT", "only changes after this moment", resolve.SetMoment(f, &q.Since))
	f.Own("--until MOMENT", "only changes up to this moment", resolve.SetMoment(f, &q.Until))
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
	if err := resolve.CheckQuotes(f, args); err != nil && (f.Given("since") || f.Given("until")) {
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
	return resolve.CompleteKeys(&q.Keys, args)
}

func (c *historyCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if err := c.complete(p.Flags, args); err != nil {
		return err
	}
	resolve.EchoMoment(p, "--since", c.query.Since)
	resolve.EchoMoment(p, "--until", c.query.Until)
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
	from, err := resolve.FindSource(ctx, p, o)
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

// historyOutput prints the items of a history.
type historyOutput struct {
	w      io.Writer
	format string
	query  *history.Query
	values *display.Decoder
}

// show prints an item in the selected format.
func (c *historyOutput) show(ctx context.Context, item history.Item) error {
	change, keys, more := item.Change, human.PrintableName(string(item.Change.Key)), ""
	if item.Deletion != nil {
		keys, more = c.describeDeletion(change, item.Deletion)
	}
	text := changeLine(change, keys) + more + "\n"
	switch {
	case c.format == command.FormatJSON:
		return display.WriteJSON(c.w, c.asJSON(ctx, change))
	case c.format == command.FormatTable:
		text = fmt.Sprintf("%d\t%s\t%s\t%s\t%s\n", change.ModRevision, display.Time(change.UnixMs), op(change), keys, cmp.Or(strings.TrimSpace(remarks(change)+more), "-"))
	case c.query.Detail == history.WithPrevious && item.Previous == nil && change.Version > 1:
		text += "# What it was before is not in the log any more.\n" + c.text(ctx, change)
	case c.query.Detail == history.WithPrevious:
		hunks := lineDiff(c.text(ctx, item.Previous), c.text(ctx, change))
		if hunks == "" && !bytes.Equal(item.Previous.GetValue(), change.Value) {
			hunks = "# The value has changed in a part that is not shown.\n"
		}
		text += hunks
	case c.format == formatYAML:
		text = "# " + text + c.text(ctx, change) + "---\n"
	}
	_, err := io.WriteString(c.w, text)
	return err
}

// describeDeletion names the keys of a deletion, and says how to list them.
func (c *historyOutput) describeDeletion(oldest *historypb.Change, d *history.Deletion) (keys, how string) {
	keys = fmt.Sprintf("%d keys", d.Keys)
	prefix := d.Prefix
	if folder, _, ok := strings.CutLast(prefix, "/"); ok {
		prefix = folder + "/"
	}
	switch {
	case d.Namespace != "":
		keys += " of namespace " + human.PrintableName(d.Namespace)
	case prefix != "":
		keys += " under " + human.PrintableName(prefix)
	}
	if d.Last > oldest.ModRevision {
		keys += fmt.Sprintf(" up to revision %d", d.Last)
	}
	how = fmt.Sprintf("--expand --since %d --until %d", oldest.ModRevision-1, d.Last)
	if c.query.Limit > 0 {
		how += " --limit 0"
	}
	return keys, "  (to list them, add " + how + ")"
}

func op(change *historypb.Change) string {
	switch change.Version {
	case 0:
		return "deleted"
	case 1:
		return "created"
	}
	return "changed"
}

func (c *historyOutput) text(ctx context.Context, change *historypb.Change) string {
	switch {
	case change.GetVersion() == 0:
		return ""
	case change.ValueGone:
		return "# The value was removed from the log just now.\n"
	}
	return c.values.Show(ctx, change.Value)
}

// leaseEnd says how the lease of a deleted key ended: "expired", "revoked", or "unknown" if the log does not prove that its end deleted
// the key. It returns "" if no lease ended.
func leaseEnd(change *historypb.Change) string {
	switch {
	case change.EndedLease == 0:
		return ""
	case change.LeaseEnd == historypb.LeaseEnd_LEASE_END_EXPIRED:
		return "expired"
	case change.LeaseEnd == historypb.LeaseEnd_LEASE_END_REVOKED:
		return "revoked"
	}
	return "unknown"
}

// changeLine describes a change of some keys, without a newline.
func changeLine(change *historypb.Change, keys string) string {
	return fmt.Sprintf("%d  %s  %s  %s", change.ModRevision, display.Time(change.UnixMs), op(change), keys) + remarks(change)
}

// remarks describes the lease and the author of a change.
func remarks(change *historypb.Change) (line string) {
	switch end := leaseEnd(change); end {
	case "":
	case "unknown":
		line += fmt.Sprintf("  lease %x ended in the same write", change.EndedLease)
	default:
		line += fmt.Sprintf("  lease %x %s", change.EndedLease, end)
	}
	if change.Lease != 0 {
		line += fmt.Sprintf("  lease %x", change.Lease)
	}
	if change.User != "" {
		line += "  by " + human.PrintableName(change.User)
	}
	if change.Certificate != "" {
		line += "  with certificate " + human.PrintableName(change.Certificate)
	}
	return line
}

// changeJSON is the format of -w json.
type changeJSON struct {
	Revision       int64           `json:"revision"`
	Sub            int32           `json:"sub"`
	Time           string          `json:"time"`
	Op             string          `json:"op"`
	Key            string          `json:"key"`
	KeyBytes       []byte          `json:"key_base64,omitempty"` // set if the key is not printable
	Version        int64           `json:"version,omitempty"`
	CreateRevision int64           `json:"create_revision,omitempty"`
	Lease          int64           `json:"lease,omitempty"`
	Value          []byte          `json:"value_base64,omitempty"`
	Object         json.RawMessage `json:"object,omitempty"` // set instead of Value for a JSON or Kubernetes object
	ValueGone      bool            `json:"value_gone,omitempty"`
	User           string          `json:"user,omitempty"`
	Certificate    string          `json:"certificate,omitempty"`
	EndedLease     int64           `json:"ended_lease,omitempty"`
	LeaseEnd       string          `json:"lease_end,omitempty"`
}

func (c *historyOutput) asJSON(ctx context.Context, change *historypb.Change) *changeJSON {
	j := &changeJSON{
		Revision: change.ModRevision, Sub: change.Sub, Time: display.Time(change.UnixMs), Op: op(change), Key: string(change.Key),
		KeyBytes: human.BinaryKey(change.Key), Version: change.Version, CreateRevision: change.CreateRevision, Lease: change.Lease, ValueGone: change.ValueGone, User: change.User,
		Certificate: change.Certificate, EndedLease: change.EndedLease, LeaseEnd: leaseEnd(change),
	}
	if display.IsObject(change.Value) {
		j.Object = change.Value // unparsed, to preserve large numbers, field order and duplicate fields
		return j
	}
	if text, ok := c.values.Object(ctx, change.Value); ok {
		if object, err := yaml.YAMLToJSON([]byte(text)); err == nil {
			j.Object = object
		}
	}
	// Older versions decoded only plain protobuf, so scripts expect the value of all other forms.
	if j.Object == nil || !kube.PlainProtobuf(change.Value) {
		j.Value = change.Value
	}
	return j
}

// lineDiff returns the hunks of a unified diff, or "" if the texts are equal.
// The library takes O(n log n) time, because it aligns the two texts at lines that occur only once in each.
// As a result, a long run of repeated lines may be shown as replaced although it has not changed.
func lineDiff(before, after string) string {
	_, hunks, _ := strings.Cut(string(diff.Diff("old", []byte(before), "new", []byte(after))), "+++ new\n")
	return hunks
}
