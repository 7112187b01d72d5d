package health

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

const minute, now = 60_000, 1000 * minute

type overview = *usagepb.OverviewResponse

func well(name string) overview {
	return &usagepb.OverviewResponse{
		Responder: &usagepb.Responder{Name: name, NowUnixMs: now, StartedUnixMs: 1}, Servers: []*usagepb.Server{{Leader: true}},
		Revision: 9, CompactedUnixMs: now, SizeBytes: 300e6, SizeInUseBytes: 300e6, QuotaBytes: 1e9, Sync: &usagepb.SyncTime{Count: 100},
		Growth:          &usagepb.Growth{MeasuredMs: minute},
		ScheduledBackup: &usagepb.BackupState{InCharge: true, IntervalMs: minute, LastUnixMs: now},
	}
}

// Each row has the last value without the condition, and the first with it.
func TestJudge(t *testing.T) {
	for _, c := range []struct {
		name      condition.Name
		good, bad int64
		set       func(overview, int64)
	}{
		{condition.NearlyFull, 899e6, 900e6, func(o overview, n int64) { o.SizeBytes, o.SizeInUseBytes = n, n }},
		{condition.NearlyFull, 0, 1, func(o overview, n int64) { o.QuotaBytes = n * o.SizeBytes }},
		{condition.FullSoon, 60, 59, func(o overview, n int64) { o.Growth.FullInMs = n * minute }},
		{condition.FullSoon, 360, 359, func(o overview, n int64) { o.QuotaBytes, o.Growth.FullInMs = 600e6, n*minute }},
		{condition.OldBytes, 249e6, 250e6, func(o overview, n int64) { o.OldBytes = n }},
		{condition.OldBytes, 251e6, 250e6, func(o overview, n int64) { o.OldBytes, o.LiveBytes = 250e6, n }},
		{condition.NoCompaction, 15, 16, func(o overview, n int64) { o.OldBytes, o.CompactedUnixMs = 100e6, now-n*minute }},
		{condition.Retained, 499e6, 500e6, func(o overview, n int64) { o.Retained = &usagepb.Retained{Bytes: n} }},
		{condition.FreeSpace, 150e6, 149e6, func(o overview, n int64) { o.SizeInUseBytes = n }},
		{condition.SlowDisk, 50e3, 100e3, func(o overview, n int64) { o.Sync.MedianUs = n }}, // the ends of two buckets
		{condition.SlowDisk, 500e3, 1e6, func(o overview, n int64) { o.Sync.P99Us = n }},
		{condition.SlowDisk, 5e6, 10e6, func(o overview, n int64) { o.Sync.MaxUs = n }},
		{condition.SlowDisk, 9, 10, func(o overview, n int64) { o.Sync.MedianUs, o.Sync.Count = 1e6, n }},
		{condition.BackupLate, 12, 13, func(o overview, n int64) { o.ScheduledBackup.LastUnixMs -= n * minute }},
		{condition.BackupFailing, 0, 1, func(o overview, n int64) { o.ScheduledBackup.Failing, o.ScheduledBackup.InCharge = true, n > 0 }},
		{condition.NoBackup, 0, 1, func(o overview, n int64) { o.ScheduledBackup, o.Responder.Restricted = nil, n == 0 }},
		{condition.NoLeader, 1, 0, func(o overview, n int64) { o.Servers = o.Servers[:n] }},
	} {
		good, bad := well("a"), well("a")
		c.set(good, c.good)
		c.set(bad, c.bad)
		if got := Judge(bad); len(Judge(good)) > 0 || len(got) != 1 || got[0].Name != c.name {
			t.Errorf("%s: got %v for %d, and %v for %d", c.name, Judge(good), c.good, got, c.bad)
		}
	}
}

func TestJoin(t *testing.T) {
	listing := func(server string, since int64, names ...condition.Name) overview {
		o := well(server)
		o.HasConditions = true
		for _, name := range names {
			o.Conditions = append(o.Conditions, Messages([]condition.Condition{{Name: name, Text: server, Since: time.Unix(since, 0)}})...)
		}
		return o
	}
	released := well("c")
	released.Servers = nil
	all := Join(released,
		listing("b", 7, condition.NoBackup, condition.DiskLow, condition.NoLeader),
		listing("a", 5, condition.DiskLow, condition.NoLeader, condition.DiskFull, "later"))
	var got string
	for _, e := range all {
		got += fmt.Sprintf("%s%v%d ", e.Name, e.Servers, e.Since.Unix())
	}
	if want := "later[a]5 disk_full[a]5 no_leader[a b c]5 disk_low[b]7 disk_low[a]5 no_backup[b]7 "; got != want {
		t.Fatalf("got %s, want %s", got, want)
	}
	if Well(all[:1]) || Well(all[4:]) || !Well(all[5:]) {
		t.Error("all but advice must count")
	}
}

func TestSlowDiskSuggestsRelaxedWrites(t *testing.T) {
	for _, may := range []bool{false, true} {
		found := Judge(&usagepb.OverviewResponse{Sync: &usagepb.SyncTime{MaxUs: 10e6}, SyncMode: &usagepb.SyncMode{MayRelax: may}})
		if slices.ContainsFunc(found, func(c condition.Condition) bool { return strings.Contains(c.FullRemedy(), "--sync=relaxed") }) != may {
			t.Errorf("if the server may relax is %v: %v", may, found)
		}
	}
}

// A member with room cannot know whether the member that raised the alarm has room too.
func TestNoSpaceNamesBothSteps(t *testing.T) {
	o := well("a")
	o.Alarms = []*usagepb.RaisedAlarm{{Type: "NOSPACE"}}
	found := Judge(o)
	if len(found) != 1 || !strings.Contains(found[0].FullRemedy(), "--quota-backend-bytes=2000000000") || !strings.Contains(found[0].Error(), "keelson reclaim") {
		t.Errorf("got %v, want the advice to make room and to disarm the alarm", found)
	}
	for _, o.LiveBytes = range []int64{0, o.QuotaBytes} {
		if _, command := Judge(o)[0].Released(); !slices.Equal(command, []string{"keelson", "reclaim"}) {
			t.Errorf("with %d live bytes, the released command is %q", o.LiveBytes, command)
		}
	}
}

// A plan for all servers would lower the quota of a server that has a larger one, or none.
func TestRaisedQuotaIsOnlyTheServersOwn(t *testing.T) {
	for quota, want := range map[int64]string{300e6: "600000000", 1e6: "512000000", 8: "2147483648", 0: ""} {
		o := well("a")
		o.Servers = append(o.Servers, &usagepb.Server{Name: "b"})
		o.Alarms, o.LiveBytes, o.QuotaBytes = []*usagepb.RaisedAlarm{{Type: "NOSPACE"}}, 250e6, quota
		var got string
		for _, step := range Judge(o)[0].Plan.At(remedy.Site{Name: "a"}).Steps() {
			if step.Target == QuotaSetting {
				got = step.Value
			}
			if !step.Connects && !slices.Equal(step.Machines, []string{"a"}) {
				t.Errorf("with the quota %d, a step is for %v", quota, step.Machines)
			}
		}
		if got != want {
			t.Errorf("the quota %d becomes %q, want %q", quota, got, want)
		}
	}
}

// The member with the alarm may have the only good copy.
func TestCorruptMemberIsReplacedOnlyByChoice(t *testing.T) {
	o := well("a")
	o.Alarms = []*usagepb.RaisedAlarm{{Type: "CORRUPT", MemberId: 3}}
	s := Setup{Self: 1, Members: []*pb.Member{{ID: 1}, {ID: 2}, {ID: 3}}, Rejoins: true}
	if plan := s.Judge(o)[0].Plan; len(plan) != 1 || plan[0].If == "" {
		t.Errorf("got %v", plan)
	}
}
