package migrate

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kube"
)

// The limits of one transaction. They are below etcd's defaults.
const (
	txnChanges = 100
	txnBytes   = 1 << 20
)

// pageKeys is how many keys are read back at once.
const pageKeys = 200

// errUnprotected means that the target would expose data that the source protects by authentication.
var errUnprotected = errors.New("authentication is enabled in the source, but not in the target")

// endpointTarget is a running server.
type endpointTarget struct {
	*migration
	existingKeys int64 // number of keys before the migration
	// changedTTLs maps lease IDs to their TTLs in the target. It has only the TTLs that differ from the source and were reported as a loss.
	changedTTLs map[int64]int64
	keeper      *leaseKeeper // renews the target's leases from the start of t.write to the end of t.prove
}

func (t *endpointTarget) dial(ctx context.Context) (*etcdclient.Conn, error) {
	c, err := t.TargetClient.dial(ctx, t.To.Where)
	if err == nil && t.TargetClient.User != "" && !c.LoggedIn() {
		return nil, errors.Join(fmt.Errorf("%v has no users: authentication is not enabled there, so --to-user has no meaning", t.To), c.Close())
	}
	return c, err
}

func (t *endpointTarget) vacant(ctx context.Context) (err error) {
	c, err := t.dial(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	// Refuse a kine server, because kine accepts only the transactions that Kubernetes sends.
	// A server that reports no cluster ID is kine, not etcd.
	if s, err := pb.NewMaintenanceClient(c).Status(ctx, &pb.StatusRequest{}); err == nil && s.GetHeader().GetClusterId() == 0 {
		return fmt.Errorf("%v is a kine server, which cannot be the target: %s", t.To, kineAdvice)
	}
	all, err := pb.NewKVClient(c).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
	switch {
	case err != nil:
		return err
	case all.Count > 0 && !t.Merge:
		return fmt.Errorf("%w: %v has %s: --merge adds to that, and overwrites keys with the same name", ErrNotEmpty, t.To, human.Count(all.Count, "key"))
	}
	t.existingKeys = all.Count
	return nil
}

func (t *endpointTarget) plan(ctx context.Context, c *Content, p *Plan) error {
	if c.auth && t.TargetClient.User == "" {
		return fmt.Errorf("%w: create users and roles in the target, enable authentication there, and give a user who may write with --to-user", errUnprotected)
	}
	p.Kept = append(p.Kept, "every current key, with its value")
	if c.Leases > 0 {
		p.Kept = append(p.Kept, "leases with their IDs and TTLs")
	}
	p.Lost = append(p.Lost, "revisions, create revisions and versions: a running server gives new ones to every key")
	if gone := c.Rows - c.Keys; gone > 0 && !t.History {
		p.Lost = append(p.Lost, fmt.Sprintf("the history: %s of keys (--history writes the history too, in order)", human.Count(gone, "earlier change")))
	}
	if c.spent {
		p.Lost = append(p.Lost, "the remaining time of leases: each lease begins again")
	}
	if err := t.findChangedTTLs(ctx, c); err != nil {
		return err
	}
	if len(t.changedTTLs) > 0 {
		p.Lost = append(p.Lost, "the TTLs of leases that the target already has with another TTL: "+differences(c.leases, t.changedTTLs))
	}
	p.Lost = append(p.Lost, c.authAndAlarms()...)
	if t.existingKeys > 0 {
		p.Notes = append(p.Notes, fmt.Sprintf("the target has %s already: keys with the same name are overwritten, the others stay", human.Count(t.existingKeys, "key")))
	}
	p.Notes = append(p.Notes, "to keep everything, migrate to a new store instead: --to dir:PATH for Keelson, or --to snapshot:FILE and etcdutl snapshot restore FILE for etcd",
		"nothing else may write to the target meanwhile; after an interruption, run the command again with --merge")
	return nil
}

func (t *endpointTarget) write(ctx context.Context, f *etcdfile.File, c *Content) (err error) {
	conn, err := t.dial(ctx)
	if err != nil {
		return err
	}
	t.keeper = keepAlive(ctx, conn)
	defer func() {
		if err != nil {
			err = errors.Join(err, t.keeper.stop())
		}
	}()
	if err := t.grant(ctx, conn, c); err != nil {
		return err
	}
	w := &txns{ctx: ctx, conn: conn, leases: c.leases, keys: map[string]struct{}{}}
	var last int64
	add := func(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
		if !t.History && !c.isLive(row, kv) {
			return nil
		}
		// With Options.History, each revision is complete before the next begins.
		if t.History && row.Main != last {
			if err := w.flush(); err != nil {
				return err
			}
		}
		last = row.Main
		return w.add(row, kv)
	}
	if err := t.eachRow(ctx, "writing", f, func(row *etcdfile.Row) error { return withChange(row, add) }); err != nil {
		return err
	}
	return w.flush()
}

// findChangedTTLs finds the leases that the target already has with another TTL.
func (t *endpointTarget) findChangedTTLs(ctx context.Context, c *Content) (err error) {
	if !t.Merge || len(c.leases) == 0 {
		return nil
	}
	conn, err := t.dial(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	ttls, err := t.ttls(ctx, conn, c)
	if err != nil {
		return err
	}
	maps.DeleteFunc(ttls, func(id, ttl int64) bool { return ttl == 0 || ttl == c.leases[id] })
	t.changedTTLs = ttls
	return nil
}

// grantedTTL returns the TTL that a lease was granted with, or 0 if the lease does not exist.
func grantedTTL(ctx context.Context, c *etcdclient.Conn, id int64) (int64, error) {
	resp, err := pb.NewLeaseClient(c).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id})
	if err != nil {
		return 0, fmt.Errorf("read lease %x: %w", id, err)
	}
	return resp.GrantedTTL, nil
}

// differences describes the first few leases that have different TTLs in the two maps.
func differences(want, got map[int64]int64) string {
	const most = 5
	var texts []string
	for _, id := range slices.Sorted(maps.Keys(got)) {
		switch got[id] {
		case want[id]:
		case 0:
			texts = append(texts, fmt.Sprintf("lease %x no longer exists", id))
		default:
			texts = append(texts, fmt.Sprintf("lease %x has %d s instead of %d s", id, got[id], want[id]))
		}
	}
	if n := len(texts); n > most {
		texts = append(texts[:most], fmt.Sprintf("and %d more", n-most))
	}
	return strings.Join(texts, ", ")
}

// grant creates the leases before any key is written. If the target grants a different TTL, the change is reported as a loss.
// The migration still continues, because the caller has already accepted losses. Every migration to a running server loses some data,
// so it cannot get this far without Options.Accept.
func (t *endpointTarget) grant(ctx context.Context, conn *etcdclient.Conn, c *Content) error {
	reported := t.changedTTLs
	t.changedTTLs = map[int64]int64{}
	others := map[int64]int64{}
	var n int64
	for id, want := range c.leases {
		t.Progress("granting leases", n, c.Leases)
		n++
		ttl, err := t.grantOne(ctx, conn, &pb.LeaseGrantRequest{ID: id, TTL: want})
		if err != nil {
			return fmt.Errorf("grant lease %x: %w", id, err)
		}
		t.keeper.add(id, ttl)
		if ttl != want {
			t.changedTTLs[id] = ttl
		}
		if ttl != want && ttl != reported[id] {
			others[id] = ttl
		}
	}
	if len(others) > 0 && t.Lost != nil {
		t.Lost("the TTLs of leases that the target changed: " + differences(c.leases, others))
	}
	return nil
}

// grantOne grants a lease and returns its TTL. With Options.Merge, the lease may already exist.
func (t *endpointTarget) grantOne(ctx context.Context, c *etcdclient.Conn, r *pb.LeaseGrantRequest) (int64, error) {
	for {
		resp, err := pb.NewLeaseClient(c).LeaseGrant(ctx, r)
		if !t.Merge || !errors.Is(rpctypes.Error(err), rpctypes.ErrLeaseExist) {
			return resp.GetTTL(), err
		}
		if ttl, err := grantedTTL(ctx, c, r.ID); ttl != 0 || err != nil {
			return ttl, err
		}
		// The existing lease has just ended. Try again.
	}
}

// txns gathers changes into transactions.
type txns struct {
	ctx    context.Context
	conn   *etcdclient.Conn
	leases map[int64]int64
	// ops share one transaction, and each of objects gets its own.
	ops, objects []*pb.RequestOp
	bytes        int
	keys         map[string]struct{} // the keys of both: etcd refuses a transaction that writes a key twice
}

func (w *txns) add(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
	_, twice := w.keys[string(kv.Key)]
	if size := len(row.KeyValue); twice || len(w.keys) == txnChanges || len(w.keys) > 0 && w.bytes+size > txnBytes {
		if err := w.flush(); err != nil {
			return err
		}
	}
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: kv.Key}}}
	if !row.Tombstone {
		put := &pb.PutRequest{Key: kv.Key, Value: kv.Value}
		if _, ok := w.leases[kv.Lease]; ok { // attach only a lease that still exists; an old version of a key may name an ended lease
			put.Lease = kv.Lease
		}
		op.Request = &pb.RequestOp_RequestPut{RequestPut: put}
	}
	if kube.NeedsOwnRevision(kv.Key, kv.Value) {
		w.objects = append(w.objects, op)
	} else {
		w.ops = append(w.ops, op)
	}
	w.bytes += len(row.KeyValue)
	w.keys[string(kv.Key)] = struct{}{}
	return nil
}

// flush sends all transactions at once, so that the server can commit them with one sync.
func (w *txns) flush() error {
	var sending errgroup.Group
	for _, ops := range append(slices.Collect(slices.Chunk(w.objects, 1)), w.ops) {
		if len(ops) > 0 {
			sending.Go(func() error {
				_, err := pb.NewKVClient(w.conn).Txn(w.ctx, &pb.TxnRequest{Success: ops})
				return err
			})
		}
	}
	if err := sending.Wait(); err != nil {
		return fmt.Errorf("a batch of %s and %d bytes: %s", human.Count(len(w.keys), "change"), w.bytes, status.Convert(err).Message())
	}
	w.ops, w.objects, w.bytes = nil, nil, 0
	clear(w.keys)
	return nil
}

// prove compares the live keys and the leases. It ignores revisions, because the target assigns its own.
func (t *endpointTarget) prove(ctx context.Context, f *etcdfile.File, c *Content) (proof Proof, err error) {
	proof.Of = "current keys, their values and leases, and the leases' TTLs"
	defer func() {
		if stopErr := t.keeper.stop(); err != nil {
			err = errors.Join(err, stopErr)
		}
	}()
	var source, back liveSum
	err = changes(ctx, f, func(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
		if c.isLive(row, kv) {
			if _, ok := c.leases[kv.Lease]; !ok {
				kv.Lease = 0
			}
			source.add(kv)
		}
		return nil
	})
	if err != nil {
		return proof, err
	}
	want := maps.Clone(c.leases)
	maps.Copy(want, t.changedTTLs)
	source.leases(want)
	proof.Source = source.digest()
	conn, err := t.dial(ctx)
	if err != nil {
		return proof, err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	err = eachKey(ctx, conn, func(kv *mvccpb.KeyValue) {
		if _, ours := c.live[string(kv.Key)]; ours || !t.Merge {
			back.add(kv)
		} else {
			proof.Others++
		}
		if back.n%256 == 0 {
			t.Progress("reading the target back", back.n, source.n)
		}
	})
	if err != nil {
		return proof, err
	}
	ttls, err := t.ttls(ctx, conn, c)
	if err != nil {
		return proof, err
	}
	back.leases(ttls)
	proof.Target = back.digest()
	if text := differences(want, ttls); text != "" {
		return proof, fmt.Errorf("%w: %s", ErrDiffers, text)
	}
	return proof, nil
}

// ttls returns the target's TTL for each lease of the source. The TTL of a missing lease is 0.
func (t *endpointTarget) ttls(ctx context.Context, conn *etcdclient.Conn, c *Content) (map[int64]int64, error) {
	ttls := map[int64]int64{}
	for id := range c.leases {
		t.Progress("reading the target's leases", int64(len(ttls)), c.Leases)
		ttl, err := grantedTTL(ctx, conn, id)
		if err != nil {
			return nil, err
		}
		ttls[id] = ttl
	}
	return ttls, nil
}

// eachKey calls fn once for each key. It reads all keys at the same revision.
func eachKey(ctx context.Context, c *etcdclient.Conn, fn func(*mvccpb.KeyValue)) error {
	r := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: pageKeys}
	for {
		resp, err := pb.NewKVClient(c).Range(ctx, r)
		if err != nil {
			return err
		}
		for _, kv := range resp.Kvs {
			fn(kv)
		}
		if !resp.More {
			return nil
		}
		if len(resp.Kvs) == 0 {
			return io.ErrUnexpectedEOF
		}
		if r.Revision == 0 {
			r.Revision = resp.Header.Revision // read all pages at the revision of the first
		}
		r.Key = append(resp.Kvs[len(resp.Kvs)-1].Key, 0)
	}
}

// liveSum is a hash over keys and leases. It does not depend on their order.
type liveSum struct {
	xor [sha256.Size]byte
	n   int64
}

func (s *liveSum) mix(b []byte) {
	one := sha256.Sum256(b)
	for i := range s.xor {
		s.xor[i] ^= one[i]
	}
}

func (s *liveSum) add(kv *mvccpb.KeyValue) {
	b := binary.BigEndian.AppendUint64(nil, uint64(len(kv.Key)))
	b = append(b, kv.Key...)
	b = binary.BigEndian.AppendUint64(b, uint64(kv.Lease))
	s.mix(append(b, kv.Value...))
	s.n++
}

func (s *liveSum) leases(ttls map[int64]int64) {
	for id, ttl := range ttls {
		// A key's hash input starts with the key's length. Start with an impossible length, so that a lease cannot collide with a key.
		b := binary.BigEndian.AppendUint64(nil, math.MaxUint64)
		s.mix(binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, uint64(id)), uint64(ttl)))
	}
}

func (s *liveSum) digest() Digest {
	return Digest{Rows: s.n, Keys: s.n, Hash: hex.EncodeToString(s.xor[:])}
}

const (
	// renewTick is how often to look for leases that need a renewal. It must be less than a third of the shortest possible TTL (1 s).
	renewTick = 100 * time.Millisecond
	// renewBatch is the number of keep-alives sent before the answers are read. It is small, so that neither side blocks.
	renewBatch = 100
)

// leaseKeeper renews the leases of a running target, because a migration may take longer than the leases' TTLs. The keeper owns the
// connection and one goroutine until stop is called.
type leaseKeeper struct {
	conn   *etcdclient.Conn
	cancel context.CancelFunc
	group  errgroup.Group
	stream pb.Lease_LeaseKeepAliveClient // nil if no stream is open; used only by the goroutine
	ended  error                         // names the first lease that ended; used only by the goroutine

	mu     sync.Mutex
	leases map[int64]keptLease
}

type keptLease struct {
	ttl int64
	due time.Time
}

func keepAlive(ctx context.Context, conn *etcdclient.Conn) *leaseKeeper {
	k := &leaseKeeper{conn: conn, leases: map[int64]keptLease{}}
	ctx, k.cancel = context.WithCancel(ctx)
	k.group.Go(func() error { return k.run(ctx) })
	return k
}

// stop closes the stream and the connection. It returns an error if the last renewal failed, or if any lease has ended.
// The error names the first lease that ended. Callers use the error only to explain a failed migration.
func (k *leaseKeeper) stop() error {
	k.cancel()
	return errors.Join(k.group.Wait(), k.conn.Close())
}

// add keeps a lease alive from now on.
func (k *leaseKeeper) add(id, ttl int64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.leases[id] = keptLease{ttl: ttl} // renew at once: an existing lease may be about to expire
}

func (k *leaseKeeper) run(ctx context.Context) error {
	ticker := time.NewTicker(renewTick)
	defer ticker.Stop()
	var failed error
	for {
		select {
		case <-ctx.Done():
			return errors.Join(k.ended, failed)
		case <-ticker.C:
		}
		if err := k.renew(ctx); ctx.Err() == nil {
			failed = err // keep only the result of the latest renewal
		}
	}
}

// due returns the leases that need a renewal now.
func (k *leaseKeeper) due() (ids []int64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	for id, l := range k.leases {
		if !l.due.After(now) {
			ids = append(ids, id)
		}
	}
	return ids
}

func (k *leaseKeeper) renew(ctx context.Context) (err error) {
	for ids := range slices.Chunk(k.due(), renewBatch) {
		if k.stream == nil {
			k.stream, err = pb.NewLeaseClient(k.conn).LeaseKeepAlive(ctx)
		}
		if err == nil {
			err = k.exchange(ids)
		}
		if err != nil {
			k.stream = nil // an error ends the stream
			return fmt.Errorf("keep leases alive: %w", err)
		}
	}
	return nil
}

// exchange sends a keep-alive for each lease and reads the answers.
func (k *leaseKeeper) exchange(ids []int64) error {
	sent := time.Now()
	for _, id := range ids {
		err := k.stream.Send(&pb.LeaseKeepAliveRequest{ID: id})
		if errors.Is(err, io.EOF) {
			break // Recv returns the real error
		}
		if err != nil {
			return err
		}
	}
	for range ids {
		resp, err := k.stream.Recv()
		if err != nil {
			return err
		}
		k.renewed(resp, sent)
	}
	return nil
}

func (k *leaseKeeper) renewed(resp *pb.LeaseKeepAliveResponse, at time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if l := k.leases[resp.ID]; resp.TTL > 0 {
		l.due = at.Add(time.Duration(l.ttl) * time.Second / 3)
		k.leases[resp.ID] = l
		return
	}
	delete(k.leases, resp.ID)
	if k.ended == nil {
		k.ended = fmt.Errorf("lease %x expired or was revoked before it could be renewed", resp.ID)
	}
}
