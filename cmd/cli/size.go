package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"text/tabwriter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/history/historypb"
)

// Size is "keelson size".
var Size = &command.Command{
	Name:    "size",
	Brief:   "show space used by prefix",
	Summary: "Print the number and the size of the keys under each prefix, the largest first.",
	Examples: [2]string{
		"keelson size",
		"keelson size --namespace shop --keys",
	},
	Usage: []string{"[PREFIX] [flags]"},
	Details: `The OLD columns count old versions: overwritten values and deleted keys that the server still keeps. A compaction
frees them. Versions that are already compacted, but kept for --history-retention, are not in the table. A note shows their total.

A Keelson server computes the sizes from its index. With etcd, the command has to read the whole store, which
takes about 20 seconds per GB.`,
	MaxArgs:   1,
	Synonyms:  []string{"du"},
	NewRunner: func() command.Runner { return new(sizeCommand) },
}

// maxGroups limits the number of key groups, to bound memory. If there are more, they are merged under shorter prefixes.
// With --keys, the command fails instead.
const maxGroups = 100_000

// sizeCommand implements "keelson size". It adds up sizes for groups of keys that share a prefix.
type sizeCommand struct {
	client    resolve.Client
	keys      history.Keys
	json      bool
	depth     int
	single    bool // each key is a group of its own
	limit     int
	groups    map[string]*groupSize
	maxGroups int
	// other is the sum of the otherGroups that the server has left out.
	other       groupSize
	otherGroups int
}

// groupSize counts the current keys of a group and their earlier versions. Sizes include keys and values.
type groupSize struct{ keys, size, old, oldSize int64 }

func (g *groupSize) add(o *groupSize) {
	g.keys, g.size, g.old, g.oldSize = g.keys+o.keys, g.size+o.size, g.old+o.old, g.oldSize+o.oldSize
}

func (c *sizeCommand) Define(f *command.Flags) {
	*c = sizeCommand{depth: 2, limit: 20, groups: map[string]*groupSize{}, maxGroups: maxGroups}
	resolve.DefinePrefix(f)
	resolve.DefineNamespace(f, &c.keys)
	f.Own("--depth N", "group keys by the first N path segments after PREFIX; 2 if not given", &c.depth)
	f.Own("--keys", "print single keys instead of prefixes, at most 100,000", &c.single)
	f.Own("--limit N", "print the N largest lines; 20 if not given. 0: all", &c.limit)
	f.Output("an object for each prefix or key, with sizes in bytes. --limit applies", command.FormatTable)
	c.client.Define(f)
}

func (c *sizeCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	c.json = p.WantsJSON()
	switch {
	case c.depth < 1:
		return command.UsageError("--depth must be at least 1")
	case c.limit < 0:
		return command.UsageError("--limit must not be negative")
	case len(args) == 1:
		c.keys.Prefix = args[0]
	}
	conn, _, err := c.client.Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	switch answered, err := c.ask(ctx, conn, p.Stderr); {
	case err != nil:
		return err
	case answered:
		return c.print(p.Stdout, true)
	}
	revision, err := c.readKeys(ctx, conn)
	if err != nil {
		return err
	}
	old := true
	switch err := c.readOld(ctx, conn, revision); {
	case status.Code(err) == codes.Unimplemented:
		old = false // the server is etcd, which has no History service
	case err != nil:
		return etcdclient.PlainError(err)
	}
	return c.print(p.Stdout, old)
}

// readKeys counts the current keys, and returns the revision of the read.
func (c *sizeCommand) readKeys(ctx context.Context, conn grpc.ClientConnInterface) (revision int64, err error) {
	r := history.PrefixRange(c.keys.Prefix)
	stream, err := pb.NewKVClient(conn).RangeStream(ctx, &pb.RangeRequest{Key: r.GetKey(), RangeEnd: r.GetRangeEnd()})
	if err != nil {
		return 0, etcdclient.PlainError(err)
	}
	for {
		resp, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return revision, nil
		case status.Code(err) == codes.Unimplemented:
			return 0, errors.New("the server cannot send its keys in parts: it is older than etcd 3.7")
		case err != nil:
			return 0, etcdclient.PlainError(err)
		}
		revision = max(revision, resp.GetRangeResponse().GetHeader().GetRevision())
		for _, kv := range resp.GetRangeResponse().GetKvs() {
			if err := c.count(kv.Key, &groupSize{keys: 1, size: int64(len(kv.Key) + len(kv.Value))}); err != nil {
				return 0, err
			}
		}
	}
}

// readOld counts the old versions of the keys. It counts all versions up to the given revision, and then subtracts the current
// versions, which sizeCommand.readKeys has counted.
func (c *sizeCommand) readOld(ctx context.Context, conn grpc.ClientConnInterface, revision int64) error {
	stream, err := historypb.NewHistoryClient(conn).Changes(ctx, &historypb.ChangesRequest{Keys: history.PrefixRange(c.keys.Prefix), Until: history.Message(source.Moment{Revision: revision})})
	if err != nil {
		return err
	}
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		for _, change := range resp.GetChanges() {
			if err := c.count(change.GetKey(), &groupSize{old: 1, oldSize: int64(len(change.GetKey()) + len(change.GetValue()))}); err != nil {
				return err
			}
		}
	}
	for _, g := range c.groups {
		g.old, g.oldSize = max(0, g.old-g.keys), max(0, g.oldSize-g.size)
	}
	return nil
}

func (c *sizeCommand) count(key []byte, delta *groupSize) error {
	if !c.keys.InNamespace(string(key)) {
		return nil
	}
	name := c.group(string(key))
	g := c.groups[name]
	if g == nil {
		g = &groupSize{}
		c.groups[name] = g
	}
	g.add(delta)
	if c.single && len(c.groups) > c.maxGroups {
		return fmt.Errorf("more than %d keys begin with %q: give --keys a longer PREFIX", c.maxGroups, c.keys.Prefix)
	}
	for len(c.groups) > c.maxGroups && c.depth > 0 {
		c.depth--
		groups := map[string]*groupSize{}
		for name, g := range c.groups {
			if shorter := c.group(name); groups[shorter] == nil {
				groups[shorter] = g
			} else {
				groups[shorter].add(g)
			}
		}
		c.groups = groups
	}
	return nil
}

// group returns the name of a key's group. The name is c.keys.Prefix plus the key's next path segments, at most c.depth of them.
// Each segment includes its trailing slash. The part of the key after the last slash is not a segment.
func (c *sizeCommand) group(key string) string {
	if c.single {
		return key
	}
	return strings.Clone(kube.PathOf(key, len(c.keys.Prefix), c.depth))
}

// print prints the largest groups and the sum of all groups.
func (c *sizeCommand) print(out io.Writer, old bool) error {
	names := slices.SortedFunc(maps.Keys(c.groups), func(a, b string) int {
		x, y := c.groups[a], c.groups[b]
		return cmp.Or(cmp.Compare(y.size+y.oldSize, x.size+x.oldSize), cmp.Compare(a, b))
	})
	if c.json {
		return c.printJSON(out, names)
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	line := func(g *groupSize, name string) {
		fmt.Fprintf(w, "%d\t%s\t", g.keys, display.Bytes(g.size))
		if old {
			fmt.Fprintf(w, "%d\t%s\t", g.old, display.Bytes(g.oldSize))
		}
		fmt.Fprintf(w, "  %s\n", name)
	}
	if fmt.Fprint(w, "KEYS\tSIZE\t"); old {
		fmt.Fprint(w, "OLD\tOLD SIZE\t")
	}
	if c.single {
		fmt.Fprint(w, "  KEY\n")
	} else {
		fmt.Fprint(w, "  PREFIX\n")
	}
	all, rest, more := c.other, c.other, c.otherGroups
	for i, name := range names {
		all.add(c.groups[name])
		if c.limit > 0 && i >= c.limit {
			rest.add(c.groups[name])
			more++
			continue
		}
		shown := human.PrintableName(name)
		if name == "" {
			shown = "(keys without a /)"
		}
		line(c.groups[name], shown)
	}
	if more > 0 {
		line(&rest, "("+human.Count(more, "smaller one")+")")
	}
	line(&all, "(all)")
	return w.Flush()
}

// sizeJSON is the format of a group with --json. Old and OldBytes are 0 if the server is etcd.
type sizeJSON struct {
	Prefix      string `json:"prefix"`                  // with --keys: the key
	PrefixBytes []byte `json:"prefix_base64,omitempty"` // set if the prefix is not printable
	Keys        int64  `json:"keys"`
	Bytes       int64  `json:"bytes"`
	Old         int64  `json:"old"`
	OldBytes    int64  `json:"old_bytes"`
}

func (c *sizeCommand) printJSON(out io.Writer, names []string) error {
	if c.limit > 0 {
		names = names[:min(c.limit, len(names))]
	}
	for _, name := range names {
		g := c.groups[name]
		if err := display.WriteJSON(out, sizeJSON{name, human.BinaryKey([]byte(name)), g.keys, g.size, g.old, g.oldSize}); err != nil {
			return err
		}
	}
	return nil
}

// ask takes the sizes from the server's index. It returns false if the keys must be read instead: the server lacks the service Usage,
// or its answer cannot hold all the lines that are wanted.
func (c *sizeCommand) ask(ctx context.Context, conn grpc.ClientConnInterface, notes io.Writer) (answered bool, err error) {
	r := &usagepb.SpaceRequest{
		Prefix: []byte(c.keys.Prefix), Namespace: []byte(c.keys.Namespace), By: usagepb.SpaceRequest_BY_KEY, Limit: maxGroups, Whole: true, Fresh: true,
	}
	if !c.single {
		r.By, r.Depth = usagepb.SpaceRequest_BY_PATH, int32(min(c.depth, math.MaxInt32))
	}
	if c.limit > 0 {
		r.Limit = int32(min(c.limit, maxGroups))
	}
	resp, err := usagepb.NewUsageClient(conn).Space(ctx, r)
	switch {
	case status.Code(err) == codes.Unimplemented:
		return false, nil
	case status.Code(err) == codes.PermissionDenied:
		return false, fmt.Errorf("%w: give a PREFIX that the user may read completely, or use keelson top", etcdclient.PlainError(err))
	case err != nil:
		return false, etcdclient.PlainError(err)
	case resp.OtherRows > 0 && len(resp.Rows) != c.limit:
		return false, nil
	}
	for _, row := range resp.Rows {
		c.groups[string(row.GetGroup().GetPrefix())] = sizeOf(row.Amount)
	}
	c.other, c.otherGroups = *sizeOf(resp.Other), int(resp.OtherRows)
	if kept := resp.GetRetained(); kept.GetVersions() > 0 {
		fmt.Fprintf(notes, "OLD leaves out %s in %s and other entries of the whole store. They are compacted, and kept for --history-retention or the continuous backup.\n",
			display.Bytes(kept.Bytes), human.Count(int(kept.Versions), "version"))
	}
	return true, nil
}

func sizeOf(a *usagepb.Amount) *groupSize {
	return &groupSize{keys: a.GetKeys(), size: a.GetBytes(), old: a.GetOldVersions(), oldSize: a.GetOldBytes()}
}
