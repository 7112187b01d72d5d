package pastcmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/kube/kubeobject"
	"github.com/keelson-io/keelson/server/history/historypb"
)

// historyOutput prints the items of a history.
type historyOutput struct {
	w      io.Writer
	format string
	query  *history.Query
	values *display.Decoder
}

// show prints an item in the selected format.
func (c *historyOutput) show(ctx context.Context, item history.Item) error {
	change, keys, more := item.Change, printable.Name(string(item.Change.Key)), ""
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
		keys += " of namespace " + printable.Name(d.Namespace)
	case prefix != "":
		keys += " under " + printable.Name(prefix)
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
		line += "  by " + printable.Name(change.User)
	}
	if change.Certificate != "" {
		line += "  with certificate " + printable.Name(change.Certificate)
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
		KeyBytes: printable.BinaryKey(change.Key), Version: change.Version, CreateRevision: change.CreateRevision, Lease: change.Lease, ValueGone: change.ValueGone, User: change.User,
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
	if j.Object == nil || !kubeobject.PlainProtobuf(change.Value) {
		j.Value = change.Value
	}
	return j
}
