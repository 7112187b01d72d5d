package standby

import (
	"cmp"
	"context"
	"encoding/json"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/settings"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file connects a Standby to a store. No other file of the package knows package store.

// swapMethod names the call with which a server has the leader replace the record.
const swapMethod = "/keelson.peer.v1.Peer/SwapStandby"

// attachment implements store.Relay.
type attachment struct {
	*Standby // set when the store opens
}

// Attach adds a Standby to the store that is opened with the given options. The source is nil without --standby-of.
// The result is Standby.AwaitCopy, and may be called once the store is open.
func Attach(to *store.Options, source *etcdclient.Options) (awaitCopy func(context.Context) bool) {
	a := new(attachment)
	to.Attach(store.Attachment{
		Open:     func(s *store.Store) error { return a.open(s, source) },
		Observe:  func(u sqllog.Update) { a.Observe(u) },
		Run:      func(ctx context.Context) error { return a.Run(ctx) },
		Span:     store.AfterLaunch,
		Offer:    a.offer,
		AtLeader: map[string]store.LeadersPart{swapMethod: answerSwap},
		Relay:    a,
		Close:    func() { a.Close() },
	})
	return func(ctx context.Context) bool { return a.AwaitCopy(ctx) }
}

func (a *attachment) open(s *store.Store, source *etcdclient.Options) error {
	o := s.Options()
	equals, shared := s.Group.(store.Equals)
	a.Standby = New(Options{
		Source: source, InCharge: s.Group.InCharge, Timeout: s.Settings.RequestTimeout(), Relaxed: s.Settings.Relaxed(), Logger: o.Logger, Machine: o.Machine,
		Settings:       settingsForClients(&s.Settings),
		MayLoseCommits: shared && equals.Database() != nil,
		Answered:       func(h *pb.ResponseHeader) { noteSourceTerm(s, h) },
		Dir:            func() string { return s.Snapshots.Dir() },
		Swap: func(ctx context.Context, old, next mvcc.Standby) error {
			request, _ := json.Marshal(swapRequest{old, next}) // it has only text and numbers
			_, err := s.AtLeader(ctx, swapMethod, request)
			return err
		},
		Room: func(ctx context.Context) (size, quota int64, err error) {
			size, err = s.Size(ctx)
			return size, max(s.Settings.QuotaBackendBytes, 0), err
		},
	})
	a.store = s.Data
	a.Observe(sqllog.Update{Index: s.Data.Index(), Standby: true})
	err := a.refuseData(s.Data.Index())
	if err != nil {
		a.Close()
	}
	return err
}

func (a *attachment) offer() store.Offer {
	offer := store.Offer{Register: a.Register, Checks: []condition.Check{a.Check}}
	if a.source != nil {
		offer.Metrics = a.Standby
	}
	return offer
}

// Copies implements store.Relay. It also holds for an empty store that is about to become a standby.
func (a *attachment) Copies() bool {
	record := a.record()
	return record.Active() || record.Phase == 0 && a.source != nil
}

func settingsForClients(s *settings.Store) *standbypb.Settings {
	compaction, _ := s.AutoCompaction() // store.Load has checked it
	return &standbypb.Settings{
		MaxRequestBytes: new(int64(s.RequestLimit())), MaxTxnOps: new(int64(s.TxnLimit())), QuotaBytes: new(s.QuotaBackendBytes),
		MaxConcurrentStreams: new(int64(cmp.Or(s.MaxConcurrentStreams, math.MaxUint32))), // as in gRPC
		KeepaliveMinTimeMs:   new(max(PingLimit(s.GRPCKeepAliveMinTime).Milliseconds(), 1)),
		ProgressIntervalMs:   new(s.WatchProgressNotifyInterval.Milliseconds()),
		CompactionPeriodMs:   new(compaction.Period.Milliseconds()), CompactionRevisions: new(compaction.Revisions),
	}
}

// noteSourceTerm raises this store's term to the source's, if both have the same cluster ID. The same peer URLs and token give them that
// ID. Otherwise a client would see the Raft term of one cluster fall.
func noteSourceTerm(s *store.Store, h *pb.ResponseHeader) {
	if member, ok := s.Group.(store.Replicated); ok && h.GetClusterId() == s.ClusterID() {
		member.RaiseTerm(h.GetRaftTerm())
	}
}

type swapRequest struct{ Old, New mvcc.Standby }

func answerSwap(ctx context.Context, data *sqllog.Store, request []byte) (response []byte, _ error) {
	var r swapRequest
	if err := json.Unmarshal(request, &r); err != nil {
		return nil, err
	}
	_, err := data.Do(ctx, &mvcc.Mirror{Expect: r.Old, Next: &r.New}, 0)
	return nil, err
}
