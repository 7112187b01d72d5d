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
	"github.com/keelson-io/keelson/internal/client/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// A page of the proof ends at one of these limits. Small pages do not hold up the source's other clients.
	pageKeys  = 1000
	pageBytes = 2 << 20
	// proofAttempts limits how often a proof begins again because a compaction has passed its revision.
	proofAttempts = 3
	// proofLasts is how long a cutover relies on a proof.
	proofLasts = 10 * time.Minute
)

// prove compares all keys at the copy's revision. HashKV would stall the source's writes, and differs unless both are compacted alike.
func (s *Standby) prove(ctx context.Context) (resp *standbypb.ProveResponse, err error) {
	l, err := s.source.connected(s.record().Source)
	if err != nil {
		return nil, err
	}
	conn, err := s.source.dialer.Open(l.url) // no client shall wait behind a page
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	s.proved.Store(nil)
	for range proofAttempts {
		ix := s.store.Index()
		if err := ix.CheckWhole(); err != nil {
			return nil, err
		}
		resp, err = s.compare(ctx, conn, ix)
		if !errors.Is(err, rpctypes.ErrGRPCCompacted) && !errors.Is(err, drivers.ErrScrubbed) {
			break
		}
	}
	if d, ok := errors.AsType[divergence](err); ok {
		return nil, errors.Join(d, s.stopForGood(ctx, d))
	}
	if err != nil {
		return nil, fmt.Errorf("compare the copy with the source: %w", plain(err))
	}
	s.proved.Store(new(time.Now()))
	return resp, nil
}

// compare cuts the pages from the copy. Each has an end, because etcd counts all keys up to the end of a range.
func (s *Standby) compare(ctx context.Context, conn *etcdclient.Conn, ix *mvcc.Index) (*standbypb.ProveResponse, error) {
	resp := &standbypb.ProveResponse{Revision: ix.Rev, Keys: ix.Keys()}
	p := page{from: "\x00"}
	for key, v := range ix.Scan(mvcc.Everything, ix.Rev) {
		if len(p.keys) >= s.opts.Source.Machine.Size(pageKeys) || p.bytes >= pageBytes {
			if err := s.comparePage(ctx, conn, ix.Rev, p.endingAt(key)); err != nil {
				return nil, err
			}
			p = page{from: key}
		}
		p.keys, p.versions, p.positions = append(p.keys, key), append(p.versions, v), append(p.positions, v.Position)
		p.bytes += len(key) + int(v.Size)
		resp.Bytes += int64(len(key)) + int64(v.Size)
	}
	return resp, s.comparePage(ctx, conn, ix.Rev, p.endingAt("\x00"))
}

// page has the copy's keys in the range from "from" to "end".
type page struct {
	from, end string
	keys      []string
	versions  []*mvcc.Version
	positions []int64
	bytes     int
}

func (p page) endingAt(end string) *page {
	p.end = end
	return &p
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
