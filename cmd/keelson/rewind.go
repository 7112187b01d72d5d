package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/server/history/historypb"
)

const rewindUsage = `Usage:

  keelson rewind [--prefix] PREFIX --to MOMENT [--apply] [flags]
  keelson rewind --namespace NAMESPACE --to MOMENT [--apply] [flags]

Bring back what was under a prefix at an earlier moment. Deleted keys are created again, changed keys get their old values, and keys
that are new since then are deleted. All of this makes new revisions. Without --apply the command only prints what it would do.

The server's --history-retention says how far back you can go.

A MOMENT is ` + momentUsage + `.
A time without a zone is in this machine's.

With --apply, give a revision or a time: "2h ago" is another moment at each run. The last line of the dry run names the revision.

The changes are written in transactions of at most --max-txn-ops keys and about a megabyte. The dry run says in how many. A transaction
is refused if somebody has changed one of its keys since the list was made. The transactions before it stay. Then rewind to the same
revision again, first without --apply: the new list also has what others have changed meanwhile.

The exit code is 1 if anything was refused or failed.

`

// rewindCommand implements "keelson rewind".
type rewindCommand struct {
	client clientOptions
	prefix string
	exact  bool
	// namespace limits the keys to one Kubernetes namespace.
	namespace namespace
	except    prefixes
	to        *historypb.Moment
	apply     bool
	force     bool
	ops       int
	json      bool

	leases map[int64]bool // by lease ID: whether the lease exists
	listed bool           // true if c.leases holds all of the server's leases
	steps  []*rewindStep  // the changes to write
	count  map[string]int // keys per action
}

// The actions of a rewind on a key.
const (
	createdAgain = "created again"
	changedBack  = "changed back"
	deleted      = "deleted"
	leftAlone    = "left alone"
	asItWas      = "as it was"
)

// rewindStep is the action for one key. In a dry run the step does not hold the key's value.
type rewindStep struct {
	action string
	key    *historypb.Rewound
	size   int // size of the value in bytes
}

func (p *program) rewind(ctx context.Context, args []string) error {
	c, err := p.parseRewind(args)
	if err != nil {
		return err
	}
	p.echoMoment("--to", c.to)
	conn, _, err := c.client.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	return explainHistory(c.run(ctx, p, conn))
}

func (p *program) parseRewind(args []string) (*rewindCommand, error) {
	c := &rewindCommand{ops: 128}
	f := p.flags(rewindUsage)
	f.own("--prefix PREFIX", "the keys that begin with PREFIX. \"\" means all keys", &c.prefix)
	f.own("--exact", "only the key PREFIX itself", &c.exact)
	c.namespace.define(f)
	f.own("--exclude PREFIX", "leave out the keys under this prefix. May be repeated", c.except.add)
	ago := false
	f.own("--to MOMENT", "the moment to go back to", func(text string) error {
		ago = isAgo(text)
		return setMoment(&c.to)(text)
	})
	f.own("--apply", "write the changes", &c.apply)
	f.own("--force", "write also the keys that somebody has changed since the list was made", &c.force)
	f.own("--max-txn-ops N", fmt.Sprintf("the largest number of keys in a transaction; %d if not given, or fewer if the server allows no more", c.ops), &c.ops)
	f.json("print JSON: an object for each key, and one for the summary", &c.json)
	c.client.define(f)
	if n := len(args); n > 0 && args[n-1] == "--prefix" {
		args = args[:n-1] // etcdctl's "PREFIX --prefix"
	}
	rest, err := f.parse(args)
	err = cmp.Or(err, checkQuotes(args, rest))
	if f.given("prefix") {
		rest = append(rest, c.prefix)
	}
	switch rest = c.namespace.orRegistry(rest); {
	case err != nil:
		return nil, err
	case c.namespace != "" && c.exact:
		return nil, usageError("--namespace and --exact cannot be used together")
	case len(rest) > 1:
		return nil, usageError("exactly one PREFIX is needed, as the argument or as the value of --prefix, but there are %q", rest)
	case len(rest) == 0:
		return nil, usageError("--prefix is required; --prefix= selects all keys")
	case c.exact && rest[0] == "":
		return nil, usageError("--exact needs a key in --prefix")
	}
	switch c.prefix = rest[0]; {
	case c.to == nil:
		return nil, usageError("--to is required")
	case ago && c.apply:
		return nil, usageError("--apply needs a revision or a time, not how long ago. Run the command without --apply first: its last line names the revision")
	case c.ops < 1:
		return nil, usageError("--max-txn-ops must be at least 1")
	case c.force && !c.apply:
		return nil, usageError("--force can only be used with --apply")
	}
	return c, nil
}

func (c *rewindCommand) run(ctx context.Context, p *program, conn *grpc.ClientConn) error {
	// Do a linearizable read first, so that the member has applied every acknowledged write.
	if _, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: c.keys().Key, CountOnly: true}); err != nil {
		return err
	}
	if err := c.listLeases(ctx, conn); err != nil {
		return err
	}
	stream, err := historypb.NewHistoryClient(conn).Rewound(ctx, c.request(), grpc.MaxCallRecvMsgSize(maxMessage))
	if err != nil {
		return err
	}
	if c.namespace != "" && !strings.HasSuffix(c.prefix, "/") {
		c.prefix += "/"
	}
	out := rewindOutput{json: c.json, w: p.stdout}
	c.count = map[string]int{}
	var first *historypb.RewoundResponse
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		if first == nil {
			first = resp
			out.begin(c, first)
		}
		if err := c.findLeases(ctx, conn, resp.Keys); err != nil {
			return err
		}
		for _, k := range resp.Keys {
			if !c.namespace.has(c.prefix, k.Key) {
				continue
			}
			step := &rewindStep{c.actionFor(k), k, len(k.Then.GetValue())}
			c.count[step.action]++
			out.step(step)
			if !c.apply && k.Then != nil {
				k.Then.Value = nil
			}
			if step.action != leftAlone && step.action != asItWas {
				c.steps = append(c.steps, step)
			}
		}
	}
	if first == nil {
		return errors.New("the server sent no answer")
	}
	err = errors.Join(c.finish(ctx, conn, &out, first.Revision), out.err)
	if err == nil && !c.apply {
		c.hint(ctx, p.stderr, conn, first.Revision)
	}
	return err
}

// hint prints a warning if the target revision itself deleted one of the selected keys. The rewind does not restore such a key,
// so the warning suggests the revision before the target.
func (c *rewindCommand) hint(ctx context.Context, out io.Writer, conn *grpc.ClientConn, revision int64) {
	if revision < 2 {
		return
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := historypb.NewHistoryClient(conn).Changes(ctx, &historypb.ChangesRequest{
		Keys: c.keys(), Except: c.except, Since: atRevision(revision - 1), Until: atRevision(revision), KeysOnly: true,
	})
	for err == nil {
		var resp *historypb.ChangesResponse
		resp, err = stream.Recv() // errors are ignored: the plan is already printed
		for _, change := range resp.GetChanges() {
			if change.Version == 0 && c.namespace.has(c.prefix, change.Key) {
				fmt.Fprintf(out, "Revision %d deleted %s. To bring that back too, use --to %d.\n", revision, printable(string(change.Key)), revision-1)
				return
			}
		}
	}
}

// keys returns the range that --prefix and --exact select.
func (c *rewindCommand) keys() *historypb.Range {
	if c.exact {
		return &historypb.Range{Key: []byte(c.prefix)}
	}
	return prefixRange(c.prefix)
}

// request builds the request for the keys' earlier state. With --namespace, the request asks only for keys that contain the
// namespace's name, because other namespaces may have very many keys. rewindCommand.run drops any matches outside the namespace.
func (c *rewindCommand) request() *historypb.RewoundRequest {
	r := &historypb.RewoundRequest{Keys: c.keys(), Except: c.except, To: c.to}
	if c.namespace != "" {
		r.Containing = [][]byte{[]byte("/" + c.namespace + "/"), []byte("namespaces/" + c.namespace)}
	}
	return r
}

// listLeases loads all leases. If the user may not list them, findLeases looks up each lease later.
func (c *rewindCommand) listLeases(ctx context.Context, conn *grpc.ClientConn) error {
	c.leases = map[int64]bool{}
	resp, err := pb.NewLeaseClient(conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if status.Code(err) == codes.PermissionDenied {
		return nil
	}
	if err != nil {
		return err
	}
	c.listed = true
	for _, l := range resp.Leases {
		c.leases[l.ID] = true
	}
	return nil
}

// findLeases checks whether the leases that the keys had at the target revision still exist. It does nothing if c.listed is true.
func (c *rewindCommand) findLeases(ctx context.Context, conn *grpc.ClientConn, keys []*historypb.Rewound) error {
	if c.listed {
		return nil
	}
	for _, k := range keys {
		id := k.Then.GetLease()
		if _, known := c.leases[id]; known || id == 0 {
			continue
		}
		resp, err := pb.NewLeaseClient(conn).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id})
		if err != nil {
			return err
		}
		c.leases[id] = resp.TTL >= 0 // TTL is -1 for a missing lease
	}
	return nil
}

// inNamespace reports whether a kube-apiserver key belongs to the namespace. Such keys have three forms:
//
//	PREFIX/namespaces/NAMESPACE
//	PREFIX/RESOURCE/NAMESPACE/NAME
//	PREFIX/GROUP/RESOURCE/NAMESPACE/NAME (used for services and for custom resources)
func inNamespace(prefix, key, namespace string) bool {
	rest, ok := strings.CutPrefix(key, prefix)
	parts := strings.Split(strings.TrimPrefix(rest, "/"), "/")
	switch {
	case !ok:
		return false
	case len(parts) == 2:
		return parts[0] == "namespaces" && parts[1] == namespace
	case len(parts) == 3:
		// If the first part has a dot, the key has the form GROUP/RESOURCE/NAME, and belongs to no namespace.
		return parts[1] == namespace && !strings.Contains(parts[0], ".")
	}
	return len(parts) == 4 && parts[2] == namespace
}

// order sorts the steps so that Kubernetes controllers never see an object without its owner. Namespaces come first. Objects that
// controllers create (such as pods) come after other objects, and deletions come last. Steps of the same rank keep their order.
func (c *rewindCommand) order() {
	rank := func(s *rewindStep) int {
		resource, _, _ := strings.Cut(strings.TrimPrefix(strings.TrimPrefix(string(s.key.Key), c.prefix), "/"), "/")
		switch {
		case s.action == deleted:
			return 4
		case resource == "namespaces":
			return 0
		case resource == "replicasets", resource == "jobs", resource == "endpointslices", resource == "controllerrevisions":
			return 2
		case resource == "pods":
			return 3
		}
		return 1
	}
	slices.SortStableFunc(c.steps, func(a, b *rewindStep) int { return rank(a) - rank(b) })
}

func (c *rewindCommand) actionFor(k *historypb.Rewound) string {
	switch {
	case k.Same:
		return asItWas
	case k.Then != nil && k.Then.Lease != 0 && (k.LeaseEnded || !c.leases[k.Then.Lease]):
		// Do not restore a key whose lease has ended. If it were restored without a lease, it would never expire.
		// If it were restored with its old lease ID, it could be attached to an unrelated lease that now has the same ID.
		return leftAlone
	case k.Then == nil:
		return deleted
	case k.Now == nil:
		return createdAgain
	}
	return changedBack
}

// finish writes the plan if --apply is set, and prints the summary.
func (c *rewindCommand) finish(ctx context.Context, conn *grpc.ClientConn, out *rewindOutput, revision int64) error {
	sum := rewindSummary{
		Revision: revision, Created: c.count[createdAgain], Changed: c.count[changedBack], Deleted: c.count[deleted],
		LeftAlone: c.count[leftAlone], Same: c.count[asItWas], Keys: len(c.steps), Applied: c.apply,
	}
	c.order()
	if !c.apply {
		for from := 0; from < len(c.steps); from += c.chunk(from) {
			sum.Transactions++
		}
		out.summary(&sum)
		return nil
	}
	kv := pb.NewKVClient(conn)
	for from := 0; from < len(c.steps); {
		n := c.chunk(from)
		resp, err := kv.Txn(ctx, c.txn(c.steps[from:from+n]))
		switch {
		case isTooLarge(err) && n > 1:
			c.ops = n / 2
			continue
		case err != nil:
			err = explainTxn(err)
		case !resp.Succeeded:
			err = c.conflict(out, c.steps[from:from+n], resp)
		}
		if err != nil {
			sum.Keys = from
			out.summary(&sum)
			return fmt.Errorf("stopped after %d of %s: %w. To see what is left, run the command with --to %d and without --apply. That list also has keys that others have changed or created meanwhile", from, units.Count(len(c.steps), "key"), err, revision)
		}
		sum.Transactions++
		sum.Header = resp.Header.GetRevision()
		from += n
	}
	out.summary(&sum)
	return nil
}

// isTooLarge reports whether the server refused a transaction because of its size.
func isTooLarge(err error) bool {
	switch rpctypes.Error(err) {
	case rpctypes.ErrTooManyOps, rpctypes.ErrRequestTooLarge:
		return true
	case rpctypes.ErrNoSpace, rpctypes.ErrTooManyRequests:
		return false
	}
	return status.Code(err) == codes.ResourceExhausted // over gRPC's message limit
}

// explainTxn returns the message of err, with a warning if the transaction may have been committed.
func explainTxn(err error) error {
	s := status.Convert(err)
	switch s.Code() {
	case codes.InvalidArgument, codes.NotFound, codes.ResourceExhausted, codes.FailedPrecondition, codes.PermissionDenied, codes.Unauthenticated, codes.OutOfRange, codes.Unimplemented:
		return errors.New(s.Message())
	}
	return fmt.Errorf("%s (this transaction may or may not have been committed)", s.Message())
}

// txnBytes limits the size of a transaction. The limit is below the default of --max-request-bytes.
const txnBytes = 1 << 20

// chunk returns how many steps of c.steps[from:] fit into the next transaction.
func (c *rewindCommand) chunk(from int) (n int) {
	bytes := 0
	for from+n < len(c.steps) && n < c.ops {
		s := c.steps[from+n]
		if bytes += 3*len(s.key.Key) + s.size + 64; n > 0 && bytes > txnBytes {
			break
		}
		n++
	}
	return n
}

// txn builds one transaction for the given steps. If a key has changed since the plan was made, the transaction writes nothing.
// It reads the keys instead, so that the conflict can be reported. With --force the transaction always writes.
func (c *rewindCommand) txn(steps []*rewindStep) *pb.TxnRequest {
	txn := new(pb.TxnRequest)
	for _, s := range steps {
		key := s.key.Key
		if !c.force {
			txn.Compare = append(txn.Compare, &pb.Compare{
				Key: key, Target: pb.Compare_MOD, Result: pb.Compare_EQUAL, TargetUnion: &pb.Compare_ModRevision{ModRevision: s.key.Now.GetModRevision()},
			})
			txn.Failure = append(txn.Failure, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key, KeysOnly: true}}})
		}
		op := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}}
		if then := s.key.Then; then != nil {
			op.Request = &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: then.Value, Lease: then.Lease}}
		}
		txn.Success = append(txn.Success, op)
	}
	return txn
}

var errConflict = errors.New("some keys have changed since the list was made, so this transaction was refused")

func (c *rewindCommand) conflict(out *rewindOutput, steps []*rewindStep, resp *pb.TxnResponse) error {
	for i, r := range resp.Responses {
		now := int64(0)
		if kvs := r.GetResponseRange().GetKvs(); len(kvs) > 0 {
			now = kvs[0].ModRevision
		}
		if i < len(steps) && now != steps[i].key.Now.GetModRevision() {
			out.conflict(steps[i], now)
		}
	}
	return errConflict
}

// rewindOutput prints the plan and the result, as text or JSON.
type rewindOutput struct {
	json bool
	w    io.Writer
	err  error
}

func (o *rewindOutput) print(v any, line string) {
	var err error
	if o.json && v != nil {
		err = writeJSON(o.w, v)
	} else if !o.json && line != "" {
		_, err = fmt.Fprintln(o.w, line)
	}
	o.err = cmp.Or(o.err, err)
}

func (o *rewindOutput) begin(c *rewindCommand, first *historypb.RewoundResponse) {
	when := ""
	if first.UnixMs != 0 {
		when = ", of " + formatTime(first.UnixMs)
	}
	o.print(nil, fmt.Sprintf("%s as of revision %d%s; the current revision is %d", printable(c.prefix), first.Revision, when, first.Extent.GetRevision()))
}

// rewindJSON is the format of a key with --json.
type rewindJSON struct {
	What string `json:"what"`
	Key  string `json:"key"`
	// KeyBytes is set if the key is not printable.
	KeyBytes []byte `json:"key_base64,omitempty"`
	// Then and Now are the key's earlier and current mod revisions. 0 means that the key is absent.
	// For a conflict, Then is the mod revision that the transaction expected.
	Then  int64  `json:"then"`
	Now   int64  `json:"now"`
	Time  string `json:"time,omitempty"`
	Bytes int    `json:"bytes"`
}

func (o *rewindOutput) step(s *rewindStep) {
	k := s.key
	j := &rewindJSON{What: s.action, Key: string(k.Key), KeyBytes: binaryKey(k.Key), Then: k.Then.GetModRevision(), Now: k.Now.GetModRevision(), Bytes: s.size}
	line := fmt.Sprintf("%-13s  %s", s.action, printable(string(k.Key)))
	if k.Then != nil {
		j.Time = formatTime(k.Then.UnixMs)
		line += fmt.Sprintf("  (%s of revision %d, %s)", units.Count(j.Bytes, "byte"), j.Then, j.Time)
	}
	switch s.action {
	case asItWas:
		line = ""
	case leftAlone:
		line += fmt.Sprintf("  its lease %x has ended", k.Then.Lease)
	}
	o.print(j, line)
}

func (o *rewindOutput) conflict(s *rewindStep, now int64) {
	j := &rewindJSON{What: "conflict", Key: string(s.key.Key), KeyBytes: binaryKey(s.key.Key), Then: s.key.Now.GetModRevision(), Now: now}
	o.print(j, fmt.Sprintf("%-13s  %s  (now at revision %d, expected %d)", j.What, printable(j.Key), now, j.Then))
}

type rewindSummary struct {
	Revision     int64 `json:"revision"`
	Created      int   `json:"created"`
	Changed      int   `json:"changed"`
	Deleted      int   `json:"deleted"`
	LeftAlone    int   `json:"left_alone"`
	Same         int   `json:"same"`
	Keys         int   `json:"keys"`
	Transactions int   `json:"transactions"`
	Applied      bool  `json:"applied"`
	Header       int64 `json:"now,omitempty"` // the revision after the last transaction
}

func (o *rewindOutput) summary(s *rewindSummary) {
	line := fmt.Sprintf("%d created again, %d changed back, %d deleted, %d left alone, %d as they were; ", s.Created, s.Changed, s.Deleted, s.LeftAlone, s.Same)
	switch {
	case s.Keys == 0 && !s.Applied:
		line += "there is nothing to do"
	case s.Applied:
		line += fmt.Sprintf("done for %s in %s", units.Count(s.Keys, "key"), units.Count(s.Transactions, "transaction"))
	default:
		line += fmt.Sprintf("this takes %s. Nothing has been changed yet: --to %d --apply does it.", units.Count(s.Transactions, "transaction"), s.Revision)
	}
	o.print(s, line)
}
