package rewind

import (
	"context"
	"errors"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/backup/history"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/server/history/historypb"
)

// planFromHistory makes the plan from the running server's own history.
func (p *Plan) planFromHistory(ctx context.Context) error {
	// Do a linearizable read first, so that the member has applied every acknowledged write.
	if _, err := pb.NewKVClient(p.conn).Range(ctx, &pb.RangeRequest{Key: p.Keys.Range().Key, CountOnly: true}); err != nil {
		return err
	}
	if err := p.listLeases(ctx); err != nil {
		return err
	}
	stream, err := historypb.NewHistoryClient(p.conn).Rewound(ctx, p.request())
	if err != nil {
		return err
	}
	for first, read := true, int64(0); ; first = false {
		resp, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF) && first:
			return errors.New("the server sent no response")
		case errors.Is(err, io.EOF):
			return p.findAnyKey(ctx)
		case err != nil:
			return err
		case first:
			p.Summary.Revision = resp.Revision
			p.Observer.Begin(Target{Revision: resp.Revision, UnixMs: resp.UnixMs, Current: resp.Extent.GetRevision()})
		}
		for _, k := range resp.Keys {
			if !p.Keys.InNamespace(string(k.Key)) {
				continue
			}
			s := &Step{
				Key: k.Key, Then: k.Then.GetModRevision(), Now: k.Now.GetModRevision(), UnixMs: k.Then.GetUnixMs(),
				Lease: k.Then.GetLease(), Size: len(k.Then.GetValue()), same: k.Same, leaseEnded: k.LeaseEnded, created: k.Then.GetCreateRevision(),
			}
			if err := p.findLease(ctx, s.Lease); err != nil {
				return err
			}
			s.inspect(k.Then.GetValue())
			p.add(s)
			if p.ToApply {
				s.value = k.Then.GetValue()
			}
		}
		read += int64(len(resp.Keys))
		p.Observer.Progress("reading the history", read, 0)
	}
}

// findAnyKey sets p.matched if the history has a selected key. The history has the last change of each key that exists.
func (p *Plan) findAnyKey(ctx context.Context) error {
	if p.matched {
		return nil
	}
	return p.query(ctx, history.Query{Keys: p.Keys, Limit: 1, NewestFirst: true, Detail: history.KeysOnly, Item: func(history.Item) error {
		p.matched = true
		return nil
	}})
}

// request builds the request for the keys' earlier state. With --namespace, the request asks only for keys that contain the
// namespace's name, because other namespaces may have very many keys. planFromHistory drops any matches outside the namespace.
func (p *Plan) request() *historypb.RewoundRequest {
	r := &historypb.RewoundRequest{Keys: p.Keys.Range(), Except: p.Keys.Excluded(), To: history.Message(p.To)}
	if p.Keys.Namespace != "" {
		r.Containing = [][]byte{[]byte("/" + p.Keys.Namespace + "/"), []byte("namespaces/" + p.Keys.Namespace)}
	}
	return r
}

// deletedBy returns a selected key that a revision deleted, or "".
func (p *Plan) deletedBy(ctx context.Context, revision int64) string {
	if revision < 2 {
		return ""
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := historypb.NewHistoryClient(p.conn).Changes(ctx, &historypb.ChangesRequest{
		Keys: p.Keys.Range(), Except: p.Keys.Excluded(), Since: history.Message(source.Moment{Revision: revision - 1}), Until: history.Message(source.Moment{Revision: revision}), KeysOnly: true,
	})
	for err == nil {
		var resp *historypb.ChangesResponse
		resp, err = stream.Recv() // errors are ignored: the result is only a hint
		for _, change := range resp.GetChanges() {
			if change.Version == 0 && p.Keys.InNamespace(string(change.Key)) {
				return string(change.Key)
			}
		}
	}
	return ""
}
