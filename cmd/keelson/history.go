package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/internal/base/kubeobject"
	"github.com/keelson-io/keelson/server/history/historypb"
)

const historyUsage = `Usage:

  keelson history PREFIX [flags]
  keelson history --namespace NAMESPACE [flags]
  keelson history PREFIX --backup-dir DIR [flags]

Show what changed under a prefix, and when. The prefix "" means all keys. Changes that are compacted are shown too: the server's
--history-retention says for how long they are kept. Objects of Kubernetes are shown as YAML.

A deletion of many keys is one line, and counts as one for --limit. --expand lists each key, as do -w json, -w yaml and --diff.

With --backup-dir, --backup-s3-bucket or --snapshot the command reads that instead, and needs no server. --since and --limit make it
read less of a long backup.

A MOMENT is ` + momentUsage + `.
A time without a zone is in this machine's.

`

// historyCommand implements "keelson history".
type historyCommand struct {
	client    clientOptions
	source    undoSource
	key       string
	exact     bool
	namespace namespace
	except    prefixes
	since     *historypb.Moment
	until     *historypb.Moment
	limit     int64
	newest    bool
	format    string
	diff      bool
	expand    bool
	out       io.Writer
	values    *decoder
	last      map[string]string // the last value seen of each key, as text
	buffered  []string          // with --diff and --limit: the output that is not printed yet
}

func (p *program) history(ctx context.Context, args []string) error {
	c, err := p.parseHistory(args)
	if err != nil {
		return err
	}
	p.echoMoment("--since", c.since)
	p.echoMoment("--until", c.until)
	c.out, c.values = p.stdout, newDecoder()
	defer c.values.close()
	if c.source.given() {
		return c.fromSource(ctx, p)
	}
	conn, _, err := c.client.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	extent, err := c.run(ctx, conn)
	if err != nil {
		return explainHistory(err)
	}
	fmt.Fprintf(p.stderr, "The log has all changes from revision %d on; the current revision is %d, %s.\n",
		extent.GetCompleteRevision(), extent.GetRevision(), compactedAt(extent.GetCompactRevision()))
	if extent.GetPartial() {
		fmt.Fprintln(p.stderr, "Keys that the user may not read are left out.")
	}
	return nil
}

// explainHistory turns an error of the History service into a message for the user.
func explainHistory(err error) error {
	switch s := status.Convert(err); s.Code() {
	case codes.Unimplemented:
		return errors.New("the server has no history: it is not Keelson, or an older version")
	case codes.OutOfRange, codes.ResourceExhausted, codes.InvalidArgument, codes.PermissionDenied:
		return errors.New(s.Message())
	}
	return err
}

func (p *program) parseHistory(args []string) (*historyCommand, error) {
	c := &historyCommand{format: "simple", last: map[string]string{}}
	f := p.flags(historyUsage)
	var flagged []string
	f.prefixFlag(&flagged)
	c.namespace.define(f)
	f.own("--exact", "only the key PREFIX itself", &c.exact)
	f.own("--exclude PREFIX", "leave out the keys under this prefix. May be repeated", c.except.add)
	f.own("--since MOMENT", "only changes after this moment", setMoment(&c.since))
	f.own("--until MOMENT", "only changes up to this moment", setMoment(&c.until))
	f.own("--limit N", "show the last N changes; with --since the first N, unless --newest-first is given", &c.limit)
	f.own("--newest-first", "show the newest change first", &c.newest)
	f.formats("simple: a line for each change, the default. yaml: with the objects. json", &c.format)
	f.own("--diff", "show what each change made different", &c.diff)
	f.own("--expand", "list each key of a deletion of many keys", &c.expand)
	c.source.define(f)
	c.client.define(f)
	rest, err := f.parse(args)
	if err == nil && (f.given("since") || f.given("until")) {
		err = checkQuotes(args, rest)
	}
	err = cmp.Or(err, c.source.validate(c.since, c.until))
	if name := givenClientFlag(f); err == nil && name != "" && c.source.given() {
		err = usageError("--%s is for a running server, but the history of a %s needs none: leave out one of the two", name, c.source.name())
	}
	switch rest = c.namespace.orRegistry(append(rest, flagged...)); {
	case err != nil:
		return nil, err
	case c.namespace != "" && c.exact:
		return nil, usageError("--namespace and --exact cannot be used together")
	case len(rest) != 1 || rest[0] == "" && c.exact:
		return nil, usageError("exactly one PREFIX is needed")
	case c.format != "simple" && c.format != "yaml" && c.format != "json":
		return nil, usageError("unknown format -w %s: use simple, yaml or json", c.format)
	case c.limit < 0:
		return nil, usageError("--limit must not be negative")
	case c.diff && (c.format == "json" || c.newest):
		return nil, usageError("--diff cannot be used with -w json or --newest-first")
	}
	c.key = rest[0]
	return c, nil
}

// givenClientFlag returns the name of a connection flag that is on the command line, or "".
func givenClientFlag(f *flags) (name string) {
	client := f.program.flags("")
	new(clientOptions).define(client)
	f.set.Visit(func(given *flag.Flag) {
		if client.set.Lookup(given.Name) != nil {
			name = given.Name
		}
	})
	return name
}

// keys returns the range that PREFIX and --exact select.
func (c *historyCommand) keys() *historypb.Range {
	if c.exact {
		return &historypb.Range{Key: []byte(c.key)}
	}
	return prefixRange(c.key)
}

func (c *historyCommand) keysOnly() bool { return c.format == "simple" && !c.diff }

func (c *historyCommand) run(ctx context.Context, conn *grpc.ClientConn) (*historypb.Extent, error) {
	r := &historypb.ChangesRequest{Keys: c.keys(), Except: c.except, Since: c.since, Until: c.until, Limit: c.limit, KeysOnly: c.keysOnly()}
	r.Namespace, r.NamespacePrefix = []byte(c.namespace), []byte(c.key)
	if c.folds() {
		return c.runFolded(ctx, conn, r)
	}
	// To get the last N changes, read backward from the end.
	last := c.limit > 0 && c.since == nil && !c.newest
	if r.NewestFirst = c.newest || last; c.diff {
		// A diff needs each key's previous value, so read the whole history.
		r.NewestFirst, r.Since, r.Limit = false, nil, 0
	}
	wanted := r.Limit // 0: all
	if c.namespace != "" {
		r.Limit = 0 // an older server would count the changes of other namespaces too
	}
	var from int64
	if c.diff && c.since != nil {
		var err error
		if from, err = c.sinceRevision(ctx, conn); err != nil {
			return nil, err
		}
	}
	stream, err := historypb.NewHistoryClient(conn).Changes(ctx, r, grpc.MaxCallRecvMsgSize(maxMessage))
	if err != nil {
		return nil, err
	}
	var extent *historypb.Extent
	var back []*historypb.Change
	for change, err := range c.receive(stream, wanted, &extent) {
		switch {
		case err != nil:
			return nil, err
		case last && !c.diff:
			back = append(back, change)
			continue
		case c.diff && change.ModRevision <= from:
			c.last[string(change.Key)] = c.text(ctx, change)
			continue
		}
		if err := c.show(ctx, change); err != nil {
			return nil, err
		}
		if c.diff && c.since != nil && c.limit > 0 && int64(len(c.buffered)) == c.limit {
			return extent, c.flush()
		}
	}
	for _, change := range slices.Backward(back) {
		if err := c.show(ctx, change); err != nil {
			return nil, err
		}
	}
	return extent, c.flush()
}

// runFolded is run with a folder. The folder applies the limit, because only it knows how many changes make a line.
func (c *historyCommand) runFolded(ctx context.Context, conn *grpc.ClientConn, r *historypb.ChangesRequest) (*historypb.Extent, error) {
	f, newest := c.newFolder()
	r.NewestFirst, r.Limit, r.Fold = newest, 0, foldAt
	var extent *historypb.Extent
	read := func(r *historypb.ChangesRequest, fn func(*historypb.Change) error) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, err := historypb.NewHistoryClient(conn).Changes(ctx, r, grpc.MaxCallRecvMsgSize(maxMessage))
		if err != nil {
			return err
		}
		for change, err := range c.receive(stream, 0, &extent) {
			if err == nil {
				err = fn(change)
			}
			if err != nil {
				return err
			}
		}
		return nil
	}
	err := read(r, f.add)
	if errors.Is(err, errEnough) {
		// The stream's last message would have told what was scrubbed meanwhile. Ask for that with a question that has no changes.
		revision, first := extent.GetRevision(), &historypb.Moment{At: &historypb.Moment_Revision{Revision: 1}}
		err = read(&historypb.ChangesRequest{Keys: r.Keys, Until: first}, func(*historypb.Change) error { return nil })
		extent.Revision = revision
	}
	_, printErr := f.finish()
	return extent, cmp.Or(err, printErr)
}

// receive yields the stream's changes in c.namespace, at most limit of them unless that is 0. It stores the latest extent in *extent.
func (c *historyCommand) receive(stream historypb.History_ChangesClient, limit int64, extent **historypb.Extent) iter.Seq2[*historypb.Change, error] {
	return func(yield func(*historypb.Change, error) bool) {
		for n := int64(0); ; {
			resp, err := stream.Recv()
			if err != nil {
				if !errors.Is(err, io.EOF) {
					yield(nil, err)
				}
				return
			}
			*extent = cmp.Or(resp.Extent, *extent)
			for _, change := range resp.Changes {
				if !c.namespace.has(c.key, change.Key) {
					continue
				}
				// Without a namespace the server applies the limit, and its last message has the final extent.
				if n++; !yield(change, nil) || n == limit && c.namespace != "" {
					return
				}
			}
		}
	}
}

// maxMessage limits the size of a received message. A message may hold several values, each as large as the server's --max-request-bytes.
const maxMessage = 1 << 30

// sinceRevision converts --since to a revision.
func (c *historyCommand) sinceRevision(ctx context.Context, conn *grpc.ClientConn) (int64, error) {
	if at, ok := c.since.At.(*historypb.Moment_Revision); ok {
		return at.Revision, nil
	}
	// Ask for the first change after that time. Only its revision is needed.
	stream, err := historypb.NewHistoryClient(conn).Changes(ctx, &historypb.ChangesRequest{
		Keys: prefixRange(c.key), Since: c.since, Limit: 1, KeysOnly: true,
	})
	if err != nil {
		return 0, err
	}
	for {
		resp, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return math.MaxInt64, nil // no key has changed since that time
		case err != nil:
			return 0, err
		case len(resp.Changes) > 0:
			return resp.Changes[0].ModRevision - 1, nil
		}
	}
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

func (c *historyCommand) text(ctx context.Context, change *historypb.Change) string {
	switch {
	case change.Version == 0:
		return ""
	case change.ValueGone:
		return "# The value was removed from the log just now.\n"
	}
	return c.values.show(ctx, change.Value)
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
	line := fmt.Sprintf("%d  %s  %s  %s", change.ModRevision, formatTime(change.UnixMs), op(change), keys)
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
		line += "  by " + printable(change.User)
	}
	if change.Certificate != "" {
		line += "  with certificate " + printable(change.Certificate)
	}
	return line
}

// show prints a change in the selected format.
func (c *historyCommand) show(ctx context.Context, change *historypb.Change) error {
	line := changeLine(change, printable(string(change.Key)))
	switch {
	case c.format == "json":
		return writeJSON(c.out, c.asJSON(ctx, change))
	case c.diff:
		text := c.text(ctx, change)
		before, seen := c.last[string(change.Key)]
		c.last[string(change.Key)] = text
		difference := lineDiff(before, text)
		if !seen && change.Version > 1 {
			difference = "# What it was before is not in the log any more.\n" + text
		}
		return c.buffer(line + "\n" + difference)
	case c.format == "yaml":
		return c.print("# " + line + "\n" + c.text(ctx, change) + "---\n")
	}
	return c.print(line + "\n")
}

func (c *historyCommand) print(text string) error {
	_, err := io.WriteString(c.out, text)
	return err
}

// buffer applies --limit N to the output of --diff. It keeps the output of the last N changes, which historyCommand.flush prints later.
// Without --limit, buffer prints text immediately.
func (c *historyCommand) buffer(text string) error {
	if c.limit == 0 {
		return c.print(text)
	}
	if c.buffered = append(c.buffered, text); int64(len(c.buffered)) > c.limit {
		c.buffered = c.buffered[1:]
	}
	return nil
}

func (c *historyCommand) flush() error {
	return c.print(strings.Join(c.buffered, ""))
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

func (c *historyCommand) asJSON(ctx context.Context, change *historypb.Change) *changeJSON {
	j := &changeJSON{
		Revision: change.ModRevision, Sub: change.Sub, Time: formatTime(change.UnixMs), Op: op(change), Key: string(change.Key),
		KeyBytes: binaryKey(change.Key), Version: change.Version, CreateRevision: change.CreateRevision, Lease: change.Lease, ValueGone: change.ValueGone, User: change.User,
		Certificate: change.Certificate, EndedLease: change.EndedLease, LeaseEnd: leaseEnd(change),
	}
	if isObject(change.Value) {
		j.Object = change.Value // unparsed, to preserve large numbers, field order and duplicate fields
		return j
	}
	if text, ok := c.values.object(ctx, change.Value); ok {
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
