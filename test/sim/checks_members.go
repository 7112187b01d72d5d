package sim

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/cluster"
)

// These checks compare the members of a store that stands still.

const promiseScrubbed = "the scrubber overlooks no entry"

// checkHashes compares all versions that the members serve.
func (w *world) checkHashes() {
	hashes := map[int64]uint32{} // by the compacted revision
	for _, n := range w.members() {
		var got *pb.HashKVResponse
		w.await("the hash of "+n.name, func() (err error) {
			got, err = call(pb.NewMaintenanceClient(n.conn).HashKV, &pb.HashKVRequest{Revision: w.record.Last()})
			return unless(err, rpctypes.ErrGRPCCompacted.Error())
		})
		if other, ok := hashes[got.GetCompactRevision()]; ok && other != got.GetHash() {
			w.fail(promiseOneHistory, "%s has %v, but another member has the hash %d", n, got, other)
		}
		hashes[got.GetCompactRevision()] = got.GetHash()
	}
}

// checkScrubbed demands that all logs would be equally long if no hold kept anything. An overlooked entry shows to no client for long.
// But it brings its key back at a start, once the delete is scrubbed.
func (w *world) checkScrubbed() {
	err := w.eventually(progressBound, func() error {
		byLength := map[int64][]*node{}
		for _, n := range w.members() {
			length, err := n.scrubbedLength()
			if err != nil {
				return fmt.Errorf("%s: %w", n, err)
			}
			byLength[length] = append(byLength[length], n)
		}
		if len(byLength) > 1 {
			return fmt.Errorf("the members keep so many entries: %v", byLength)
		}
		return nil
	})
	if err != nil {
		w.failAndAudit(promiseScrubbed, "%v", err)
	}
}

func (n *node) scrubbedLength() (length int64, _ error) {
	s, ctx := n.store(), context.Background()
	if s == nil {
		return 0, errors.New("it is down")
	}
	err := errors.Join(s.Compactor.Finish(ctx), s.Group.(*cluster.Cluster).Log().Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		length += int64(len(entries))
		return nil
	}))
	return length - s.Data.RetentionStats().Entries, err
}
