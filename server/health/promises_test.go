package health

import (
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// proving returns the overview of a healthy member. Member 1 leads.
func proving(id uint64) *usagepb.OverviewResponse {
	kept := condition.KeptUnless()
	answer := condition.Answer{condition.Serves: kept, condition.Restart: kept, condition.Failover: kept}
	if id == 1 {
		answer[condition.Restore] = kept
	}
	return &usagepb.OverviewResponse{
		Responder: &usagepb.Responder{MemberId: id}, HasConditions: true, Servers: []*usagepb.Server{{MemberId: 1, Leader: true}},
		ContinuousBackup: new(usagepb.BackupState), Promises: PromiseMessages(answer),
	}
}

func TestJoinPromises(t *testing.T) {
	type overview = usagepb.OverviewResponse
	breaks := func(o *overview, name condition.Name) {
		o.Conditions = Messages([]condition.Condition{{Name: name}})
		o.Promises[0].State, o.Promises[0].Conditions = string(condition.Broken), []string{string(name)}
	}
	for _, c := range []struct {
		name   string
		change func(leader, follower *overview)
		silent []string
		want   string
	}{
		{"healthy", func(_, _ *overview) {}, nil, "[kept kept kept kept]"},
		{"a silent member", func(_, _ *overview) {}, []string{"c"}, "[kept not_known not_known kept]"},
		{"an older member", func(_, f *overview) { f.Promises = nil }, nil, "[kept not_shown not_shown not_shown]"},
		{"a newer state", func(_, f *overview) { f.Promises[1].State = "new" }, nil, "[kept not_known kept kept]"},
		{"nobody in charge", func(l, _ *overview) { l.Promises[3].State = "" }, nil, "[kept kept kept not_known]"},
		{"a follower without a leader", func(_, f *overview) { breaks(f, condition.NoLeader) }, nil, "[kept kept broken kept]"},
		{"no leader at all", func(l, f *overview) { breaks(l, condition.NoLeader); breaks(f, condition.NoLeader) }, nil, "[broken kept broken kept]"},
		{"a follower with a full disk", func(_, f *overview) { breaks(f, condition.DiskFull) }, nil, "[kept broken broken kept]"},
		{"a leader with a full disk", func(l, _ *overview) { breaks(l, condition.DiskFull) }, nil, "[not_known broken broken kept]"},
	} {
		all := []*overview{proving(1), proving(2)}
		c.change(all[0], all[1])
		answer := JoinPromises(all, Join(all...), c.silent)
		var states []condition.State
		for _, p := range condition.Promises {
			states = append(states, answer[p].State)
		}
		if got := fmt.Sprint(states); got != c.want {
			t.Errorf("%s: got %s, want %s", c.name, got, c.want)
		}
	}
}

func TestNoLossWhileDestinationFails(t *testing.T) {
	plan := remedy.If("you keep the store", remedy.Run("accept", "keelson", "backup", "accept")).
		OrIf("you need them", remedy.Run("restore")).Losing("writes").Or(Reclaim("it is full"))
	for _, c := range []struct {
		beside condition.Condition
		ways   int
	}{
		{condition.Condition{Name: condition.DiskLow}, 3},
		{condition.Condition{Name: condition.BackupFailing, Store: "blue"}, 3},
		{condition.Condition{Name: condition.BackupFailing, Store: "red"}, 1},
		{condition.Condition{Name: condition.BackupUnmounted}, 1},
		{condition.Condition{Name: condition.WitnessFailing}, 1},
	} {
		all := []condition.Condition{{Name: condition.BuriedWrites, Store: "red", Plan: plan}, c.beside}
		if DropHarmful(all); len(all[0].Plan) != c.ways {
			t.Errorf("beside %s of %q the plan is: %v", c.beside.Name, c.beside.Store, all[0].Plan)
		}
	}
}
