package cluster_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestWrongVolume(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	bubble.Each(t, map[string]func(*testing.T){
		"two are swapped": func(t *testing.T) {
			s := stopped(t, 3)
			slices.Reverse(s.Dir[1:])
			s.Start(s.All()...)
			s.AwaitCondition(condition.WrongVolume, 1, 1, 2)
			s.AwaitLog(1, "this volume belongs to n2")
			refused(t, s, datadir.RecoverWithLoss, 0, "n1 has the volume of n2; n2 has the volume of n1")
			refused(t, s, datadir.Accept, 1, "this volume belongs to n2")
			s.Stop(1, 2)
			slices.Reverse(s.Dir[1:])
			s.Start(1, 2)
			awaitWhole(s, "first")
			s.AwaitCondition(condition.WrongVolume, 0, 1, 2)
		},
		"all are rotated, with new URLs": func(t *testing.T) {
			s := stopped(t, 3)
			s.Dir, s.Peers = append(s.Dir[1:], s.Dir[0]), nt.NewMembers(t, 3).Peers
			s.Start(s.All()...)
			s.AwaitCondition(condition.WrongVolume, 1, s.All()...)
			s.AwaitLog(2, "this volume belongs to n0")
		},
		"one is a clone": func(t *testing.T) {
			s := stopped(t, 3)
			copyDir(t, s.Dir[0], s.Dir[2])
			s.Start(s.All()...)
			s.AwaitCondition(condition.WrongVolume, 1, 2)
			s.Put(0, "more")
			s.Empty(2)
			s.Start(2)
			awaitWhole(s, "first more")
			s.NeverLogged("condition=", 0, 1)
		},
		"new names are harmless": func(t *testing.T) {
			s := stopped(t, 3)
			s.Names = []string{"n1", "n0", "carol"}
			s.Start(s.All()...)
			awaitWhole(s, "first")
			s.NeverLogged("condition=", s.All()...)
		},
		"without --peers": func(t *testing.T) {
			m := newMembers(t, 3)
			_, stops := m.Start(t)
			for _, stop := range stops {
				stop()
			}
			slices.Reverse(m.Dir[1:])
			n, err := m.Open(t, 1, config.ClusterStateNew)
			if err == nil {
				defer n.Close()
			}
			if c, _ := errors.AsType[condition.Condition](err); !strings.HasPrefix(c.Text, "this volume belongs to n2") {
				t.Errorf("got %v, want the owner's name", err)
			}
		},
	})
}
