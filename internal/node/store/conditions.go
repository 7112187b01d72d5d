package store

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/quota"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/usage"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file looks for the conditions of a running store that do not follow from its overview. Package health has those that do.

const (
	// checkInterval is the time between two checks, unless a client asks.
	checkInterval = 30 * time.Second
	// proofTimeout limits the proofs that no client waits for.
	proofTimeout = 10 * time.Second
	// probeTimeout limits the test whether a failed storage works again.
	probeTimeout = time.Second

	diskFullRemedy = "Delete other files on that disk, or enlarge it. Do not delete the server's own files. Writes then resume without a restart"
	reserveRemedy  = "Delete other files on that disk, enlarge it, or free old versions with keelson reclaim. Writes then resume without a restart"
	hangRemedy     = "Check that disk. The server resumes when the disk responds again"
)

// watchConditions registers the store's own checks and proofs, and the given ones. The result ends their conditions.
// It is called before the first client is served. So no promise is made on a part of its evidence.
func (s *Store) watchConditions(ctx context.Context, checks []condition.Check, proofs []Prover) (stop func()) {
	var stops []func()
	for _, p := range append(s.ownProofs(), proofs...) {
		stops = append(stops, s.opts.Conditions.Prove(ctx, p.Promise, p.Subject, p.Run))
	}
	for _, check := range append([]condition.Check{s.checkStorage, s.checkRoom, s.checkMembers, s.checkQuotas}, checks...) {
		stops = append(stops, s.opts.Conditions.Watch(ctx, check))
	}
	return func() {
		for _, stop := range stops {
			stop()
		}
	}
}

// checkRegularly keeps the log and the metric up to date. The first check waits, because a cluster that starts has no leader yet.
func (s *Store) checkRegularly(ctx context.Context, overview *usage.Service) error {
	defer overview.EndConditions()
	for wait.Sleep(ctx, checkInterval) {
		overview.Check(ctx)
		s.opts.Conditions.Ask(ctx, condition.Question{Effort: condition.Light, Within: proofTimeout})
	}
	return nil
}

func one(name condition.Name, text, remedy string, command ...string) []condition.Condition {
	return []condition.Condition{{Name: name, Text: text, Remedy: remedy, Command: command}}
}

func (s *Store) checkStorage(ctx context.Context) []condition.Condition {
	disk := "the database"
	if len(s.opts.Dirs) > 0 {
		disk = "the disk of " + strings.Join(s.opts.Dirs, " or ")
	}
	// This comes first, because the other tests would hang too. A member that waits for room also counts as stalled.
	if s.hangs() && !errors.Is(s.diskFailure(), drivers.ErrNoSpace) {
		return one(condition.StorageFailing, disk+" hangs", hangRemedy)
	}
	if found := s.checkPaths(ctx); found != nil {
		return found
	}
	if s.raft != nil {
		if err := s.raft.ReadFailure(); err != nil {
			return one(condition.StorageFailing, err.Error(), "Check that disk, and the kernel's log. Do not restart the server yet: see docs/emergencies/damaged.md")
		}
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	err := s.healthy(ctx)
	if err != nil {
		err = s.failure() // the probe may only have run out of time
	}
	switch {
	case errors.Is(err, mounts.ErrReserve):
		return one(condition.DiskFull, disk+" is full, so writes fail", reserveRemedy)
	case errors.Is(err, drivers.ErrNoSpace):
		return one(condition.DiskFull, disk+" is full, so writes fail", diskFullRemedy)
	case errors.Is(err, sqllog.ErrTimeout) && s.mayRelax():
		return one(condition.StorageFailing, disk+" hangs", hangRemedy+". "+health.RelaxRemedy)
	case err == nil, errors.Is(err, drivers.ErrDiverged) && s.opts.Conditions.Holds(condition.WritesLost):
		return nil
	}
	cause := etcdv3.Explain(err)
	if errno, ok := errors.AsType[syscall.Errno](err); ok && s.raft != nil {
		cause += " (" + errno.Error() + ")"
	}
	return one(condition.StorageFailing, disk+" fails: "+cause, "Check the disk or the database. The server's log has the details")
}

func (s *Store) hangs() bool {
	if s.raft == nil {
		return false
	}
	return wait.Closed(s.raft.Halted()) || s.Data.Durability().Syncing > s.Limits.Timeout
}

// checkRoom also records the fullest disk, for the overview. A disk that hangs must not hold that up.
func (s *Store) checkRoom(context.Context) (found []condition.Condition) {
	var fullest *usagepb.Disk
	for _, dir := range s.opts.Dirs {
		free, total, err := mounts.Room(dir)
		if err != nil || total == 0 { // checkStorage reports a directory that is gone
			continue
		}
		if fullest == nil || free < fullest.FreeBytes {
			fullest = &usagepb.Disk{FreeBytes: free, TotalBytes: total}
		}
		if (mounts.Space{Free: free, Total: total}).Low() && !errors.Is(s.failure(), drivers.ErrNoSpace) {
			found = one(condition.DiskLow, fmt.Sprintf("the disk of %s has only %s free", dir, humanize.Bytes(uint64(free))),
				"Delete other files on that disk, or enlarge it. keelson reclaim frees the space that the store does not need")
		}
	}
	s.disk.Store(fullest)
	return found
}

// checkMembers is for a cluster. A server that leaves a shared database is no longer listed, and the others do not need it.
func (s *Store) checkMembers(context.Context) []condition.Condition {
	if s.raft == nil {
		return nil
	}
	var away []string
	for _, m := range s.Group.Members() {
		if m.ID != s.MemberID() && s.raft.ActiveSince(m.ID).IsZero() {
			away = append(away, health.ServerName(m.Name, m.ID))
		}
	}
	slices.Sort(away)
	switch {
	case len(away) > 0:
		return s.memberAway("the server has no connection to "+strings.Join(away, ", "),
			"Start each member that is down, or fix the network. If a member is gone for good, replace it as docs/every-day/members.md says")
	case len(s.Group.Members()) < s.raft.WantedMembers():
		return s.tooFewMembers()
	}
	return nil
}

// MembersAway reports whether a member with a copy of its own is missing, or not connected.
func (s *Store) MembersAway() bool { return len(s.checkMembers(context.Background())) > 0 }

// tooFewMembers is for a cluster with --peers, as during its founding or after a recovery.
func (s *Store) tooFewMembers() []condition.Condition {
	voters := slices.DeleteFunc(slices.Clone(s.Group.Members()), (*pb.Member).GetIsLearner)
	text := fmt.Sprintf("the cluster has only %d of its %d members", len(voters), s.raft.WantedMembers())
	if s.raft.Absence().Founding {
		text += ", and serves no clients until all of them have joined"
	}
	return s.memberAway(text, "Start the other servers in --peers, and they join automatically. To keep the cluster smaller, use keelson member resize")
}

// memberAway gives the usual remedy only if the member knows no better one.
func (s *Store) memberAway(text, usual string) []condition.Condition {
	switch a := s.raft.Absence(); {
	case a.OfLeader != "":
		return one(condition.MemberAway, text, "Follow the remedy of no_leader first")
	case a.OfMembers != "":
		return one(condition.MemberAway, text, a.OfMembers)
	case a.ByInvitation:
		return one(condition.MemberAway, text, "Start each machine that is down, or fix the network. To see which machines respond, use keelson cert list. "+
			"If a machine is gone for good, remove it with keelson member evict, or replace it with keelson member invite and keelson join under the same name")
	}
	return one(condition.MemberAway, text, usual)
}

func (s *Store) checkQuotas(context.Context) []condition.Condition {
	return s.fullPrefixes(func(mvcc.Range) bool { return true })
}

func (s *Store) fullPrefixes(selected func(mvcc.Range) bool) []condition.Condition {
	ix := s.Data.Index()
	var fullest string
	var count int
	var most float64
	for _, q := range ix.Quotas() {
		if q.Exact {
			q.Keys = 0 // its one key always fills that limit
		}
		for use := range ix.QuotaUse(&q) {
			share := quota.Share(&q, use.Bytes, use.Keys)
			if share < health.NearlyFull || !selected(use.Range) {
				continue
			}
			count++
			if share > most {
				fullest, most = use.Range.Start, share
			}
		}
	}
	if count == 0 {
		return nil
	}
	text := fmt.Sprintf("%.200q has used %.0f%% of its quota, and writes beyond it fail", fullest, math.Floor(100*most))
	if count > 1 {
		text += fmt.Sprintf(" (%d prefixes are close to their quotas)", count)
	}
	return one(condition.AtQuota, text, "Delete keys under that prefix, or raise the quota with keelson quota set. keelson quota list shows all quotas")
}
