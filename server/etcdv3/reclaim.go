package etcdv3

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Reclaimer is a Backend whose size includes deleted data until it is asked to free them.
type Reclaimer interface {
	Reclaim(ctx context.Context) error
}

const (
	// reclaimTime limits one attempt. Requests that add data wait meanwhile.
	reclaimTime = 30 * time.Second
	// An attempt must leave 1/reclaimPart of the quota free. Otherwise a full store would try again for every few writes.
	reclaimPart = 16
)

// reclaim frees deleted data before they raise the NOSPACE alarm. It reports whether there is room for so many bytes then.
// The caller holds s.quota.measuring.
func (s *Server) reclaim(ctx context.Context, need int64) bool {
	r, ok := s.opts.Backend.(Reclaimer)
	if !ok || s.opts.Store.Index().Alarmed(int32(pb.AlarmType_NOSPACE)) {
		return false
	}
	// The work must outlast an impatient client, or it would begin anew with each request.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), reclaimTime)
	defer cancel()
	if err := r.Reclaim(ctx); err != nil {
		s.opts.Logger.Warn("the database is at its quota, and its deleted rows could not be freed", "error", err)
	}
	size, _, err := s.opts.Backend.Size(ctx) // also after a failure: another server may have done the work
	if err != nil {
		return false
	}
	s.quota.measured.Store(size)
	return size+need < s.opts.QuotaBackendBytes-s.opts.QuotaBackendBytes/reclaimPart
}

// scrubOldRoles keeps the changes of a large role from outrunning the scrubs. Only a Reclaimer would shrink again at the quota.
func (s *Server) scrubOldRoles(ctx context.Context) {
	if _, shrinks := s.opts.Backend.(Reclaimer); !shrinks && s.opts.Store.Index().MuchGarbage() {
		ctx, cancel := context.WithTimeout(ctx, time.Second) // a snapshot or a large compaction may hold the scrub up
		defer cancel()
		_ = s.opts.Compactor.Finish(ctx) // the compactor tries again
	}
}
