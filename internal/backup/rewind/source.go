package rewind

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// comparison makes a plan by comparing a backup or a snapshot with the keys that the cluster has now.
//
// The cluster may have been restored since, so a revision there says nothing about a revision here: only the values decide whether a
// key differs. Every value is read and checked before the first write. So a bad backup changes nothing.
type comparison struct {
	*Plan
	selected *history.Selection
	state    *source.State
	index    *mvcc.Index
	// foreign is set if the source seems to be of another store.
	foreign bool
	// keys has each selected key that the source or the cluster has, in key order.
	keys []*pastKey
}

// pastKey is a step with the data that the comparison needs.
type pastKey struct {
	*Step
	version *mvcc.Version // nil if the source lacks the key
	// digest is the hash of the current value. It is nil if the size or the lease already shows a difference.
	digest *[sha256.Size]byte
}

func (p *Plan) planFromSource(ctx context.Context) error {
	state, err := p.From.Open(ctx, p.To)
	if err != nil {
		return err
	}
	defer state.Close()
	state.NoSpill()
	for _, note := range state.Notes {
		p.Observer.Note(note)
	}
	return (&comparison{Plan: p, selected: p.Keys.Selection(), state: state}).run(ctx)
}

func (p *comparison) run(ctx context.Context) error {
	target, err := p.target()
	if err != nil {
		return err
	}
	if p.index, err = p.state.Index(ctx); err != nil {
		return err
	}
	if err := p.checkStore(ctx); err != nil {
		return err
	}
	if target.Current, err = p.listKeys(ctx); err != nil {
		return err
	}
	for _, step := range []func(context.Context) error{p.readCurrent, p.checkLeases, p.readPast, p.findTimes} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	p.Observer.Begin(target)
	p.matched = len(p.keys) > 0
	for _, k := range p.keys {
		if !p.untouched(k) {
			p.add(k.Step)
		}
	}
	return nil
}

// target describes the moment, and records what names it exactly.
func (p *comparison) target() (Target, error) {
	t := Target{Revision: p.state.At.Revision, In: p.From.Noun}
	p.Summary.Revision = t.Revision
	if len(p.From.Histories) > 1 {
		p.Summary.Timeline = p.state.Timeline // another timeline may have the same revision
	}
	if !p.state.Timed {
		return t, nil
	}
	t.UnixMs = p.state.At.Time.UnixMilli()
	span, err := p.From.SpanOf(p.state)
	if err == nil && p.ToApply && p.To.Time.After(span.Last.Time) {
		err = fmt.Errorf("the backup may lack changes from before that time, so nothing was changed. To go back to its last moment, use %s", p.Summary.Flags())
	}
	return t, err
}

// untouched reports whether nobody has written the key since the moment. The plan does not mention such a key.
func (p *comparison) untouched(k *pastKey) bool {
	return k.Then == k.Now && (k.same || p.OnlyDeleted || k.Then == 0)
}

// checkLeases finds out which leases of the source still exist. The source does not say whether a lease has ended after the moment.
// So a lease with the same ID counts as the same lease only in the same store, and only if it was granted for the same time.
func (p *comparison) checkLeases(ctx context.Context) error {
	if err := p.listLeases(ctx); err != nil {
		return err
	}
	alive := map[int64]bool{}
	for _, k := range p.keys {
		if k.Lease == 0 || p.untouched(k) {
			continue
		}
		old := p.index.Lease(k.Lease)
		if _, known := alive[k.Lease]; !known && !p.foreign && old != nil && (!p.listed || p.leases[k.Lease]) {
			resp, err := pb.NewLeaseClient(p.conn).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: k.Lease})
			if err != nil {
				return err
			}
			alive[k.Lease] = resp.TTL >= 0 && resp.GrantedTTL == old.TTL
		}
	}
	p.leases = alive
	return nil
}

// readPast reads the old values that must be compared or written. It reads them in the log's order, so that each block is read once.
func (p *comparison) readPast(ctx context.Context) error {
	written := func(k *pastKey) bool {
		action := p.actionFor(k.Step)
		return action == CreatedAgain || action == ChangedBack
	}
	var keys []*pastKey
	for _, k := range p.keys {
		if k.digest != nil || written(k) {
			keys = append(keys, k)
		}
	}
	slices.SortFunc(keys, func(a, b *pastKey) int { return cmp.Compare(a.version.Position, b.version.Position) })
	versions := make([]*mvcc.Version, len(keys))
	for i, k := range keys {
		versions[i] = k.version
	}
	return p.state.Values(ctx, versions, func(i int, value []byte) error {
		p.Observer.Progress("reading the "+p.From.Noun, int64(i), int64(len(keys)))
		k := keys[i]
		k.same = k.digest != nil && *k.digest == sha256.Sum256(value)
		k.inspect(value)
		if !p.ToApply || !written(k) {
			return nil
		}
		return p.spool.keep(k.Step, value)
	})
}

// findTimes sets the times of the old versions, as far as the source has them. It also notes a key that the last revision deleted.
func (p *comparison) findTimes(ctx context.Context) error {
	want := func(ev *mvcc.Event) bool {
		return (ev.Main > p.state.TimedAfter || ev.Main == p.state.At.Revision) && p.selected.Has(ev.Key)
	}
	return history.Changes(ctx, p.state, want, func(changes []history.Change) error {
		for _, c := range changes {
			if c.Tombstone() && c.Main == p.state.At.Revision {
				p.JustDeleted = cmp.Or(p.JustDeleted, c.Key)
			}
			if k := findKey(p.keys, c.Key); k != nil && k.Then == c.Main {
				k.UnixMs = c.Written
			}
		}
		return nil
	})
}

// findKey searches sorted keys. It returns nil if the key is not among them.
func findKey(keys []*pastKey, key string) *pastKey {
	if i, ok := slices.BinarySearchFunc(keys, key, func(k *pastKey, key string) int { return strings.Compare(string(k.Key), key) }); ok {
		return keys[i]
	}
	return nil
}

// The code below reads the running cluster for a comparison. The reads name no revision, so a compaction cannot stop them. Each write
// compares its key's revision, so the reads need not be of one moment.

// listPage is the number of keys in one answer of the cluster.
const listPage = 5000

func keysOf(r mvcc.Range) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(r.Start), RangeEnd: []byte(cmp.Or(r.End, "\x00")), KeysOnly: true}
}

// explainRange adds the remedy if the user may not list the selected keys. Without the list, a missing key looks like a hidden one.
func explainRange(err error) error {
	if s := status.Convert(err); s.Code() == codes.PermissionDenied {
		return fmt.Errorf("%s: the user must be allowed to read all keys under the prefix. Give a longer prefix, or --exclude the other keys", s.Message())
	}
	return err
}

// listKeys fills p.keys, and returns the cluster's revision.
func (p *comparison) listKeys(ctx context.Context) (revision int64, err error) {
	for _, r := range p.selected.Ranges {
		for key, v := range p.index.Scan(r, p.index.Rev) {
			if p.selected.Has(key) {
				p.keys = append(p.keys, &pastKey{Step: &Step{Key: []byte(key), Then: v.Main, Lease: v.Lease, Size: int(v.Size), created: v.Create}, version: v})
			}
		}
	}
	past := p.keys
	var listed int64
	for _, r := range p.selected.Ranges {
		req := keysOf(r)
		req.Limit = listPage
		for more := true; more; {
			resp, err := pb.NewKVClient(p.conn).Range(ctx, req)
			if err != nil {
				return 0, explainRange(err)
			}
			for _, kv := range resp.Kvs {
				if k := findKey(past, string(kv.Key)); k != nil {
					k.Now = kv.ModRevision
				} else if p.selected.Has(string(kv.Key)) {
					p.keys = append(p.keys, &pastKey{Step: &Step{Key: kv.Key, Now: kv.ModRevision}})
				}
			}
			listed += int64(len(resp.Kvs))
			p.Observer.Progress("listing the cluster's keys", listed, 0)
			revision = resp.Header.GetRevision()
			more = resp.More && len(resp.Kvs) > 0
			if more {
				req.Key = append(slices.Clone(resp.Kvs[len(resp.Kvs)-1].Key), 0)
			}
		}
	}
	slices.SortFunc(p.keys, func(a, b *pastKey) int { return bytes.Compare(a.Key, b.Key) })
	return revision, nil
}

// readCurrent takes the digests of the keys that both sides have.
func (p *comparison) readCurrent(ctx context.Context) error {
	if p.OnlyDeleted {
		return nil
	}
	both := slices.DeleteFunc(slices.Clone(p.keys), func(k *pastKey) bool { return k.Then == 0 || k.Now == 0 })
	for from := 0; from < len(both); {
		p.Observer.Progress("reading the cluster's values", int64(from), int64(len(both)))
		to := from
		for size := 0; to < len(both) && to-from < p.MaxOps && size < txnBytes; to++ {
			size += both[to].Size + len(both[to].Key)
		}
		if err := p.digest(ctx, both[from:to]); err != nil {
			return err
		}
		from = to
	}
	return nil
}

// digest reads keys in one transaction, or in several if the server refuses that.
func (p *comparison) digest(ctx context.Context, keys []*pastKey) error {
	txn := new(pb.TxnRequest)
	for _, k := range keys {
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: k.Key}}})
	}
	resp, err := pb.NewKVClient(p.conn).Txn(ctx, txn)
	switch damaged := status.Code(err) == codes.DataLoss && !isCorrupt(err); {
	case (damaged || isTooLarge(err)) && len(keys) > 1:
		if err := p.digest(ctx, keys[:len(keys)/2]); err != nil {
			return err
		}
		return p.digest(ctx, keys[len(keys)/2:])
	case damaged:
		return nil // a damaged value differs from every old one, and the rewind may be meant to replace it
	case err != nil:
		return err
	case len(resp.Responses) != len(keys):
		return fmt.Errorf("the server has returned results for %d of %d reads", len(resp.Responses), len(keys))
	}
	for i, k := range keys {
		var kv *mvccpb.KeyValue
		if kvs := resp.Responses[i].GetResponseRange().GetKvs(); len(kvs) > 0 {
			kv = kvs[0]
		}
		k.Now = kv.GetModRevision()
		if kv != nil && len(kv.Value) == k.Size && kv.Lease == k.Lease {
			sum := sha256.Sum256(kv.Value)
			k.digest = &sum
		}
	}
	return nil
}

// isCorrupt reports whether the server refuses all requests because of the alarm CORRUPT.
func isCorrupt(err error) bool { return rpctypes.Error(err) == rpctypes.ErrCorrupt }

// Is the source of this store?
//
// No ID can tell: a snapshot has none, and a restore or a migration changes the cluster's. But all of these keep the revisions of
// keys. So if the cluster has a key that was created by the source's revision, the source must have it too, with the same create
// revision. If the mod revisions are equal too, so are the values. A restore to an earlier moment breaks the rule for some keys, so
// the majority of a sample decides.

const (
	sampleKeys   = 100
	sampleValues = 8
)

// checkStore refuses to write a source of another store, unless --other-store is set. A dry run only warns.
func (p *comparison) checkStore(ctx context.Context) error {
	old, revision, err := p.sample(ctx)
	if err != nil {
		return err
	}
	var equal []*mvccpb.KeyValue
	strange := 0
	for _, kv := range old {
		switch v := p.index.Get(string(kv.Key), p.index.Rev); {
		case v == nil || v.Create != kv.CreateRevision:
			strange++
		case v.Main == kv.ModRevision && len(equal) < sampleValues:
			equal = append(equal, kv)
		}
	}
	different, err := p.countDifferent(ctx, equal)
	if err != nil {
		return err
	}
	var why string
	switch name := p.From.Noun; {
	case 2*strange > len(old):
		why = fmt.Sprintf("it lacks %d of %s that the cluster had at revision %d", strange, human.Count(len(old), "sampled key"), p.state.At.Revision)
	case 2*different > len(equal):
		why = "it has other values than the cluster for the same revisions"
	case len(old) == 0 && revision < p.state.At.Revision:
		why = fmt.Sprintf("the cluster is only at revision %d", revision)
	case len(old) == 0 && !p.OtherStore:
		p.Observer.Note(fmt.Sprintf("Make sure that the %s is of this store: the cluster has no key from that time to compare it with.", name))
		return nil
	default:
		return nil
	}
	p.foreign = true
	why = fmt.Sprintf("the %s seems to be of another store: %s", p.From.Noun, why)
	switch {
	case p.OtherStore:
	case p.ToApply:
		return fmt.Errorf("%s. Nothing was changed. Check the %s and --endpoints. To write its keys anyway, add --other-store", why, p.From.Noun)
	default:
		p.Observer.Note(fmt.Sprintf("Warning: %s. --apply needs --other-store.", why))
	}
	return nil
}

// sample returns some of the cluster's keys that were created by the source's revision, and the cluster's revision. A user with
// limited rights samples only the selected keys.
func (p *comparison) sample(ctx context.Context) (old []*mvccpb.KeyValue, revision int64, err error) {
	for i, r := range append([]mvcc.Range{{Start: "\x00"}}, p.selected.Ranges...) {
		req := keysOf(r)
		req.MaxCreateRevision, req.Limit = p.state.At.Revision, sampleKeys
		resp, err := pb.NewKVClient(p.conn).Range(ctx, req)
		switch {
		case status.Code(err) == codes.PermissionDenied && i == 0:
			continue
		case err != nil:
			return nil, 0, explainRange(err)
		}
		old = append(old, resp.Kvs...)
		revision = resp.Header.GetRevision()
		if i == 0 || len(old) >= sampleKeys {
			break
		}
	}
	return old, revision, nil
}

// countDifferent returns how many of the keys have another value in the source than in the cluster, at the same mod revision.
func (p *comparison) countDifferent(ctx context.Context, kvs []*mvccpb.KeyValue) (n int, err error) {
	var versions []*mvcc.Version
	for _, kv := range kvs {
		versions = append(versions, p.index.Get(string(kv.Key), p.index.Rev))
	}
	err = p.state.Values(ctx, versions, func(i int, value []byte) error {
		resp, err := pb.NewKVClient(p.conn).Range(ctx, &pb.RangeRequest{Key: kvs[i].Key})
		if status.Code(err) == codes.DataLoss {
			return nil // a damaged value proves nothing
		}
		if now := resp.GetKvs(); len(now) > 0 && now[0].ModRevision == kvs[i].ModRevision && !bytes.Equal(now[0].Value, value) {
			n++
		}
		return err
	})
	return n, err
}
