package standby

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// A page of the proof ends at one of these limits. Small pages do not hold up the source's other clients.
	pageKeys  = 1000
	pageBytes = 2 << 20
	// pageAttempts limits how often one page is tried at a newer revision, because a compaction has passed its own.
	pageAttempts = 3
	// proofLasts is how long a cutover relies on a proof.
	proofLasts = 10 * time.Minute
)

// prove compares all keys at the copy's revision. HashKV would stall the source's writes, and differs unless both are compacted alike.
func (s *Standby) prove(ctx context.Context) (*standbypb.ProveResponse, error) {
	l, err := s.source.connected(s.record().Source)
	if err != nil {
		return nil, err
	}
	conn, err := s.source.dialer.Open(l.url) // no client shall wait behind a page
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	running := new(time.Time) // too old for a cutover
	s.proved.Store(running)
	resp, err := s.compare(ctx, conn)
	if d, ok := errors.AsType[divergence](err); ok {
		return nil, errors.Join(d, s.recordDivergence(ctx, d))
	}
	if err != nil {
		return nil, fmt.Errorf("compare the copy with the source: %w", plain(err))
	}
	// A watch that has begun meanwhile has reset s.proved. The source may have gone back before that watch, so this proof does not count.
	s.proved.CompareAndSwap(running, new(time.Now()))
	return resp, nil
}

// compare compares all pages at one revision, unless the source compacts that. The remaining pages then use the copy's newest
// revision, so a proof may take longer than the source keeps its history. The earlier pages have only got the source's changes since.
func (s *Standby) compare(ctx context.Context, conn *etcdclient.Conn) (*standbypb.ProveResponse, error) {
	resp, ix := new(standbypb.ProveResponse), s.store.Index()
	for from, failed := "\x00", 0; ; {
		if err := ix.CheckWhole(); err != nil {
			return nil, err
		}
		p := s.cutPage(ix, from)
		switch err := s.comparePage(ctx, conn, ix.Rev, p); {
		case err == nil:
			resp.Revision, resp.Keys, resp.Bytes = ix.Rev, resp.Keys+int64(len(p.keys)), resp.Bytes+int64(p.bytes)
			if from, failed = p.end, 0; from == "\x00" {
				return resp, nil
			}
		case errors.Is(err, rpctypes.ErrGRPCCompacted), errors.Is(err, drivers.ErrScrubbed):
			if ix, failed = s.store.Index(), failed+1; failed == pageAttempts {
				return nil, err
			}
		default:
			return nil, err
		}
	}
}

// cutPage returns the page of the copy that begins at a key. Each page has an end, because etcd counts all keys up to the end of a range.
func (s *Standby) cutPage(ix *mvcc.Index, from string) *page {
	p := &page{from: from, end: "\x00"}
	for key, v := range ix.Scan(mvcc.Range{Start: from}, ix.Rev) {
		if len(p.keys) >= s.opts.Source.Machine.Size(pageKeys) || p.bytes >= pageBytes {
			p.end = key
			break
		}
		p.keys, p.versions, p.positions = append(p.keys, key), append(p.versions, v), append(p.positions, v.Position)
		p.bytes += len(key) + int(v.Size)
	}
	return p
}

// page has the copy's keys in the range from "from" to "end".
type page struct {
	from, end string
	keys      []string
	versions  []*mvcc.Version
	positions []int64
	bytes     int
}

func (s *Standby) comparePage(ctx context.Context, conn *etcdclient.Conn, revision int64, p *page) error {
	theirs, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
		Key: []byte(p.from), RangeEnd: []byte(p.end), Revision: revision, Limit: int64(len(p.keys)) + 1,
	})
	if err != nil {
		return err
	}
	if got, want := theirs.GetHeader().GetClusterId(), s.record().Source; got != want {
		return otherCluster(got, want)
	}
	values, err := s.store.PastValues(ctx, p.positions)
	if err != nil {
		return err
	}
	differs := func(key string) error {
		return diverged("the source and the copy differ at revision %d, in the key %.200q", revision, key)
	}
	for i, kv := range theirs.Kvs {
		switch c := changeOf(kv, 0); {
		case i == len(p.keys):
			return differs(c.Key)
		case c.Key != p.keys[i] || !sameVersion(p.versions[i], &c) || !bytes.Equal(values[i], c.Value):
			return differs(min(c.Key, p.keys[i]))
		}
	}
	if n := len(theirs.Kvs); n < len(p.keys) {
		return differs(p.keys[n])
	}
	return nil
}
