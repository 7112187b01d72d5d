package store

import (
	"cmp"
	"context"
	"encoding/json"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/node/standby"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func (s *Store) newStandby() *standby.Standby {
	equals, shared := s.Group.(Equals)
	return standby.New(standby.Options{
		Source: s.opts.StandbyOf, InCharge: s.Group.InCharge, Timeout: s.Limits.Timeout, Relaxed: s.opts.Relaxed != nil, Logger: s.logger,
		Swap: s.swapStandby, Settings: s.settingsForClients(), Answered: s.noteSourceTerm,
		MayLoseCommits: shared && equals.Database() != nil,
		Dir:            func() string { return s.Snapshots.Dir() },
		Room: func(ctx context.Context) (size, quota int64, err error) {
			size, err = s.Size(ctx)
			return size, max(s.Limits.QuotaBytes, 0), err
		},
	})
}

func (s *Store) settingsForClients() *standbypb.Settings {
	limits, history := s.Limits, s.opts.History
	return &standbypb.Settings{
		MaxRequestBytes: new(int64(limits.MaxRequestBytes)), MaxTxnOps: new(int64(limits.MaxTxnOps)), QuotaBytes: new(limits.QuotaBytes),
		MaxConcurrentStreams: new(int64(cmp.Or(limits.MaxConcurrentStreams, math.MaxUint32))), // as in gRPC
		KeepaliveMinTimeMs:   new(max(standby.PingLimit(limits.KeepaliveMinTime).Milliseconds(), 1)),
		ProgressIntervalMs:   new(s.opts.ProgressInterval.Milliseconds()),
		CompactionPeriodMs:   new(history.Period.Milliseconds()), CompactionRevisions: new(history.Revisions),
	}
}

// noteSourceTerm implements rule B7 for a source with this store's cluster ID, which the same peer URLs and token give it.
func (s *Store) noteSourceTerm(h *pb.ResponseHeader) {
	if s.raft != nil && h.GetClusterId() == s.ClusterID() {
		s.raft.RaiseTerm(h.GetRaftTerm())
	}
}

type standbySwap struct{ Old, New mvcc.Standby }

func (s *Store) swapStandby(ctx context.Context, old, next mvcc.Standby) error {
	request, _ := json.Marshal(standbySwap{old, next}) // it has only text and numbers
	_, err := s.atLeader(ctx, swapStandbyMethod, request)
	return err
}

func answerSwapStandby(ctx context.Context, data *sqllog.Store, request []byte) (response []byte, _ error) {
	var r standbySwap
	if err := json.Unmarshal(request, &r); err != nil {
		return nil, err
	}
	_, err := data.Do(ctx, &mvcc.Mirror{Expect: r.Old, Next: &r.New}, 0)
	return nil, err
}

// launchBackup lets the continuous backup begin. A standby first needs a whole copy, because no earlier moment could be restored.
func (s *Store) launchBackup(ctx context.Context, g *errgroup.Group) {
	if !s.standby.Active() {
		close(s.backup.launched)
		return
	}
	g.Go(func() error {
		if s.standby.AwaitCopy(ctx) {
			close(s.backup.launched)
		}
		return nil
	})
}
