package rewind

import (
	"bytes"
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
		why = fmt.Sprintf("it lacks %d of %s that the cluster had at revision %d", strange, units.Count(len(old), "sampled key"), p.state.At.Revision)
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
