package cli

import (
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// restoredFirst returns three stopped servers. The first was restored to the key "first". The others also have the key "mistake".
func restoredFirst(t *testing.T, flags ...string) *nt.Site {
	place := t.TempDir()
	s := nt.NewSite(t, 3, continuousIn(place)...).Found()
	revision := s.Put(0, "first")
	nt.AwaitBackup(t, place, s.Put(0, "mistake"))
	s.WantKeys("first mistake", s.All()...)
	s.Stop(s.All()...)
	s.Empty(0)
	restore := []string{"restore", "--from=" + place, fmt.Sprint("--to=", revision), "--data-dir=" + s.Dir[0], "--name=n0", "--peers=" + s.List()}
	if o := run(t, nil, append(restore, flags...)...); o.code != 0 {
		t.Fatalf("got %+v", o)
	}
	return s
}

// The old members have a quorum, but must not undo a restore.
func TestOldMembersDoNotOutvoteRestore(t *testing.T) {
	t.Parallel()
	waits := func(flags ...string) func(*testing.T) {
		return func(t *testing.T) {
			s := restoredFirst(t, flags...)
			s.Start(0)
			s.AwaitOrders(0)
			s.Start(1, 2)
			s.AwaitCondition(condition.Superseded, 1, 1, 2)
			s.AwaitCondition(condition.RivalCluster, 1, 0)
			s.NeverLogged("begins again", 0)
			s.NeverLogged("became leader", 1, 2)
			s.Empty(1, 2)
			s.Start(1, 2)
			s.WantKeys("first", s.All()...)
		}
	}
	bubble.Each(t, map[string]func(*testing.T){
		"they wait":             waits(),
		"they wait for --alone": waits("--alone"),
		"they cannot reach it": func(t *testing.T) {
			s := restoredFirst(t)
			s.Start(1, 2)
			s.Put(1, "next")
			s.Start(0)
			s.AwaitCondition(condition.Superseded, 1, 0)
			s.AwaitLog(0, "If you give up the restore")
			s.WantKeys("first mistake next", 1, 2)
		},
	})
}

func TestPlanOfRestoredMemberKeepsTheRestore(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	s := restoredFirst(t)
	s.Start(0)
	plan := planOf(t, s, 0, condition.MemberAway, func(p remedy.Plan) bool {
		if way, sure := p.Sure(); sure && way.Steps[0].Action == remedy.ActionStart {
			t.Fatalf("the plan would undo the restore: %v", p)
		}
		return len(p) > 0 && p[0].Loses != ""
	})
	operator.Follow(t, condition.MemberAway, plan[0], handsOn(t, s))
	s.WantKeys("first", s.All()...)
}
