package health

import (
	"fmt"
	"strings"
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
	for _, c := range []struct {
		name   string
		change func(leader, follower *overview)
		silent []string
		want   string
	}{
		{"healthy", func(_, _ *overview) {}, nil, "[kept kept kept kept]"},
		{"a silent member", func(_, _ *overview) {}, []string{"c"}, "[not_known not_known not_known kept]"},
		{"an older member", func(_, f *overview) { f.Promises = nil }, nil, "[not_shown not_shown not_shown not_shown]"},
		{"a newer state", func(_, f *overview) { f.Promises[1].State = "new" }, nil, "[kept not_known kept kept]"},
		{"nobody in charge", func(l, _ *overview) { l.Promises[3].State = "" }, nil, "[kept kept kept not_known]"},
		{"two leaders", func(_, f *overview) { f.Servers[0].MemberId = 2 }, nil, "[not_known kept kept kept]"},
		{"a member without the backup", func(_, f *overview) {
			f.ContinuousBackup = nil
			f.Promises[3].State = string(condition.NotSetUp)
		}, nil, "[kept kept kept broken]"},
		{"a condition of an older member", func(_, f *overview) {
			f.Promises = nil
			f.Conditions = Messages([]condition.Condition{{Name: condition.NoSpace}})
		}, nil, "[broken not_shown not_shown not_shown]"},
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

func TestNoRecoveryBesideLeader(t *testing.T) {
	cutOff := proving(2)
	cutOff.Servers = nil
	cutOff.Conditions = Messages([]condition.Condition{{Name: condition.NoLeader, Plan: remedy.Quote("Recover", nil)}})
	if alone, both := Join(cutOff)[0].Remedy, Join(proving(1), cutOff)[0].Remedy; alone != "Recover" || !strings.Contains(both, "Do not recover: 1 leads") {
		t.Errorf("the remedy is %q, and %q beside a leader", alone, both)
	}
}
