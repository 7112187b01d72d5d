package reclaim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

const mb, lastRevision = 1_000_000, 100

// fakeStore has the members 1 to 3, of which 1 leads, and a quota of 100 MB. It has had one revision a minute. Sizes are in MB.
type fakeStore struct {
	live, overhead, disk             int64
	old                              map[int64]int64 // by the revision that frees them
	down, corrupt, diskFull, learner uint64
	shared, noAlarm, dryRun          bool
	backupEvery                      time.Duration
	complaint                        error // of a defragmentation that has worked

	sizes     [4]int64
	compacted int64
	steps     []string
}

func (s *fakeStore) oldSize() (sum int64) {
	for revision, size := range s.old {
		if revision > s.compacted {
			sum += size
		}
	}
	return sum
}

func (s *fakeStore) inUse() int64 { return s.live + s.overhead + s.oldSize() }

func (s *fakeStore) dial(_ context.Context, endpoint string) (top.Conn, error) {
	id, err := strconv.ParseUint(endpoint, 10, 64)
	if id == s.down {
		err = errors.New("refused")
	}
	return borrowed{fakeMember{s, id}}, err
}

type fakeMember struct {
	*fakeStore
	id uint64
}

func (m fakeMember) Invoke(_ context.Context, method string, req, reply any, _ ...grpc.CallOption) error {
	switch r := req.(type) {
	case *usagepb.OverviewRequest:
		m.overview(reply.(*usagepb.OverviewResponse))
	case *usagepb.SpaceRequest:
		reply.(*usagepb.SpaceResponse).Rows = []*usagepb.SpaceRow{{Group: &usagepb.KeyGroup{Prefix: []byte("/a/")}}}
		reply.(*usagepb.SpaceResponse).Total = &usagepb.Amount{Bytes: m.live * mb, OldBytes: m.oldSize() * mb, OldVersions: m.oldSize()}
	case *pb.RangeRequest:
	case *pb.CompactionRequest:
		m.compacted = r.Revision
		m.steps = append(m.steps, fmt.Sprint("c", r.Revision))
	case *pb.DefragmentRequest:
		m.sizes[m.id] = m.inUse() // on a full disk only in memory
		if m.id == m.diskFull {
			return rpctypes.ErrGRPCNoSpace
		}
		m.steps = append(m.steps, fmt.Sprint("d", m.id))
		return m.complaint
	case *pb.AlarmRequest:
		m.noAlarm = true
		m.steps = append(m.steps, r.Alarm.String())
	default:
		m.steps = append(m.steps, method)
	}
	return nil
}

func (m fakeMember) overview(o *usagepb.OverviewResponse) {
	o.Responder = &usagepb.Responder{MemberId: m.id, NowUnixMs: time.Now().UnixMilli()}
	o.Revision, o.CompactRevision, o.AutoCompaction, o.SharedDatabase = lastRevision, m.compacted, true, m.shared
	o.SizeBytes, o.SizeInUseBytes, o.QuotaBytes = m.sizes[m.id]*mb, m.inUse()*mb, 100*mb
	for _, id := range []uint64{1, 2, 3} {
		o.Servers = append(o.Servers, &usagepb.Server{MemberId: id, ClientUrls: []string{fmt.Sprint(id)}, Leader: id == 1, Learner: id == m.learner})
	}
	if !m.noAlarm {
		o.Alarms = append(o.Alarms, &usagepb.RaisedAlarm{MemberId: 1, Type: "NOSPACE"})
	}
	if m.disk > 0 && m.sizes[m.id] >= m.disk {
		o.Conditions = append(o.Conditions, &usagepb.Condition{Name: "disk_full"})
	}
	if m.corrupt != 0 {
		o.Alarms = append(o.Alarms, &usagepb.RaisedAlarm{MemberId: m.corrupt, Type: "CORRUPT"})
	}
	if m.backupEvery > 0 {
		o.ContinuousBackup = &usagepb.BackupState{InCharge: true, IntervalMs: m.backupEvery.Milliseconds(), LastUnixMs: time.Now().Add(-m.backupEvery).UnixMilli()}
	}
}

func (fakeMember) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return new(fakeRewound), nil
}

type fakeRewound struct {
	grpc.ClientStream
	to time.Time
}

func (*fakeRewound) CloseSend() error { return nil }

func (s *fakeRewound) SendMsg(m any) error {
	s.to = time.UnixMilli(m.(*historypb.RewoundRequest).To.GetUnixMs())
	return nil
}

func (s *fakeRewound) RecvMsg(m any) error {
	m.(*historypb.RewoundResponse).Revision = lastRevision - int64(time.Since(s.to).Minutes())
	return nil
}

func TestRun(t *testing.T) {
	type old = map[int64]int64
	for name, c := range map[string]struct {
		store       fakeStore
		steps, says string // c: compact, d: defragment
		done        bool
	}{
		"old history":    {fakeStore{old: old{50: 90, 100: 10}}, "c95 d2 d3 d1 NOSPACE", "Watchers keep the last 5 minutes", true},
		"recent history": {fakeStore{old: old{97: 90, 100: 10}}, "c95 d2 d3 d1 c99 d2 d3 d1 NOSPACE", "so only", true},
		"shared":         {fakeStore{old: old{100: 100}, shared: true, down: 3}, "c95 d1 c99 d1 c100 d1 NOSPACE", "none is left", true},
		"dry run":        {fakeStore{old: old{50: 100}, dryRun: true}, "", "Would compact up to revision 95", true},
		"live keys":      {fakeStore{live: 99, old: old{100: 1}}, "c95 d2 d3 d1", "writes still fail", false},
		"small keys":     {fakeStore{live: 70, overhead: 24, old: old{100: 1}, noAlarm: true}, "c95 d2 d3 d1", "delete keys", false},
		"little room":    {fakeStore{live: 93, old: old{50: 7}}, "c95 d2 d3 d1 NOSPACE", "delete keys", false},
		"member down":    {fakeStore{old: old{50: 100}, down: 3}, "c95 d2 d1 NOSPACE", "Member 3 is left out", false},
		"learner":        {fakeStore{old: old{50: 100}, learner: 3}, "c95 d2 d1 NOSPACE", "The learner 3", true},
		"corrupt":        {fakeStore{old: old{50: 100}, corrupt: 2}, "c95 d3 d1 NOSPACE", "CORRUPT stays", false},
		"full disk":      {fakeStore{old: old{50: 90, 100: 10}, diskFull: 2}, "c95 d3 d1 NOSPACE", "defragment 2: the disk is full", false},
		"nothing freed":  {fakeStore{old: old{50: 50}, diskFull: 2, noAlarm: true}, "c95 d3 d1", "Freed 0 B on 2", false},
		"small disk":     {fakeStore{old: old{100: 20}, disk: 20, shared: true, noAlarm: true}, "c95 d1 c99 d1 c100 d1", "Freed 20 MB", true},
		"keys fill disk": {fakeStore{live: 20, disk: 20, noAlarm: true}, "c95 d2 d3 d1", "is still full", false},
		"quick backup":   {fakeStore{old: old{100: 100}, shared: true, backupEvery: 5 * time.Second}, "c95 d1 c99 d1 c100 d1 NOSPACE", "Disarmed", true},
		"slow backup":    {fakeStore{old: old{50: 100}, backupEvery: time.Hour}, "c95 d2 d3 d1 NOSPACE", "gap", true},
	} {
		simtime.Test(t, func(t *testing.T) {
			s := &c.store
			s.sizes = [4]int64(slices.Repeat([]int64{s.inUse()}, 4))
			result, err := Run(t.Context(), Options{DryRun: s.dryRun, Servers: top.Options{Endpoints: []string{"2"}, Dial: s.dial, Timeout: time.Second}})
			if err != nil {
				t.Fatal(name, err)
			}
			steps, text := strings.Join(s.steps, " "), result.String()
			if steps != c.steps || result.Done != c.done || !strings.Contains(text, c.says) || strings.Contains(text, "gap") != (c.says == "gap") {
				t.Errorf("%s: got %q, want %q and %q in:\n%s", name, steps, c.steps, c.says, text)
			}
		})
	}
}

func TestStillFullIsNoFailure(t *testing.T) {
	for complaint, fails := range map[error]bool{
		reason.StillFull.Errorf(codes.Unknown, "any words"): false,
		status.Error(codes.Unknown, "any words"):            true,
	} {
		simtime.Test(t, func(t *testing.T) {
			s := &fakeStore{live: 10, sizes: [4]int64{0, 100, 100, 100}, complaint: complaint}
			result, err := Run(t.Context(), Options{Servers: top.Options{Endpoints: []string{"1"}, Dial: s.dial, Timeout: time.Minute}})
			if err != nil || strings.Contains(result.String(), "Could not defragment") != fails {
				t.Errorf("after %v: got %v, %v", complaint, result, err)
			}
		})
	}
}
