package cluster_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// resizeSite resizes a cluster, and waits until just the first servers are its members.
func resizeSite(s *nt.Site, size int) {
	askToResize(s, 0, size)
	s.AwaitCluster(s.All()[:size]...)
}

func askToResize(s *nt.Site, server, size int) {
	s.Call(server, "the resize", func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := sizepb.NewMembershipClient(conn).Resize(ctx, &sizepb.ResizeRequest{Members: int32(size)})
		return err
	})
}

// loseLaterPair copies the first member of a stopped site, lets a pair write, and leaves only the copy. That must stop, until it is recovered.
func loseLaterPair(t *testing.T, s *nt.Site) {
	copyDir(t, s.Dir[0], s.Dir[0]+".image")
	s.Start(0, 1)
	resizeSite(s, 2)
	awaitWholePair(s)
	seen := s.Put(0, "paired")
	s.Stop(0, 1)
	copyDir(t, s.Dir[0]+".image", s.Dir[0])
	s.Start(0)
	awaitSuperseded(t, s, 0)
	s.NeverLogged("ready to serve", 0)
	order(t, s, datadir.RecoverWithLoss, 0)
	if revision := s.Put(0, "recovered"); revision <= seen {
		t.Errorf("revision %d follows %d", revision, seen)
	}
	wantHarmlessRestart(s, "first recovered", 0)
}

// recoveredCopy returns a site whose first member has recovered on its copy from before the pair. The other is stopped, with the pair's data.
func recoveredCopy(t *testing.T) *nt.Site {
	s := grownPair(t)
	s.Start(0)
	awaitSuperseded(t, s, 0)
	order(t, s, datadir.RecoverWithLoss, 0)
	s.WantKeys("first", 0)
	return s
}

func wantHarmlessRestart(s *nt.Site, keys string, servers ...int) {
	s.Stop(servers...)
	s.Start(servers...)
	time.Sleep(time.Minute)
	s.NeverLogged("begins again", servers...)
	s.WantKeys(keys, servers...)
}

// A third member comes and goes while the witness delays its response to a pact's first record. That record would not stop a copy of
// the three members, so the pair must use another pact.
func TestPactNamesTheCurrentMembers(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		place := t.TempDir()
		device := simdisk.New(place, 1)
		t.Cleanup(device.Close)
		s := nt.NewSite(t, 3, "--witness="+place).Found()
		time.Sleep(time.Minute) // the founding has begun pacts too
		var delayed atomic.Bool
		respond := make(chan struct{})
		device.OnOp(func(op disk.Op) error {
			records, _ := filepath.Glob(filepath.Join(op.Path, "[123]"))
			if op.Kind == disk.SyncDir && len(records) == 1 && delayed.CompareAndSwap(false, true) {
				select {
				case <-respond:
				case <-t.Context().Done():
				}
			}
			return nil
		})
		resizeSite(s, 2)
		await.Until(t, "the first record of a pact", delayed.Load)
		resizeSite(s, 3)
		resizeSite(s, 2)
		close(respond)
		awaitWholePair(s)

		const want = `"changes":6` // four members were added, and two removed
		firsts, _ := filepath.Glob(filepath.Join(place, "*", "*", "*", "1"))
		for _, path := range firsts {
			if record, err := os.ReadFile(path); err == nil && strings.Contains(string(record), want) {
				return
			}
		}
		t.Errorf("none of %d pacts has a first record with %s", len(firsts), want)
	})
}

// A member is away while two others replace its pact. It returns, and becomes the only voter before it has a new one.
func TestPactThatOthersHaveReplaced(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		place := t.TempDir()
		s := nt.NewSite(t, 3, "--witness="+place).Found()
		s.Put(0, "first")
		resizeSite(s, 2)
		awaitWholePair(s)
		inForce := pactsInForce(place)
		s.Stop(2)
		s.Stop(0)
		s.Start(2) // with an empty log
		askToResize(s, 1, 3)
		s.AwaitLog(2, "ready to serve")

		// The link makes the witness return without a restart. Until then the first member can make no pact.
		link := filepath.Join(t.TempDir(), "share", "witness")
		s.StartWith(0, "--witness="+link)
		s.AwaitCluster(0, 1, 2)
		resizeSite(s, 2)
		await.Until(t, "the end of the first member's pact", func() bool {
			return !slices.ContainsFunc(pactsInForce(place), func(p string) bool { return slices.Contains(inForce, p) })
		})
		s.Stop(1)
		s.Put(0, "alone")
		assert.OK(t, errors.Join(os.Mkdir(filepath.Dir(link), 0o700), os.Symlink(place, link)))
		s.AwaitCondition(condition.WitnessFailing, 0, 0)
		s.NeverLogged("begins again", 0)
		wantHarmlessRestart(s, "alone first", 0)

		// A copy from that time must stop, although no record names a write or a member that it lacks.
		s.Stop(0)
		copyDir(t, s.Dir[0], s.Dir[0]+".image")
		s.Start(0, 1)
		awaitWholePair(s)
		s.Put(0, "paired")
		s.Stop(0, 1)
		copyDir(t, s.Dir[0]+".image", s.Dir[0])
		s.Start(0)
		awaitSuperseded(t, s, 0)
		s.NeverLogged("ready to serve", 0)

		// It must also stop if it has begun to serve without the witness, and can then read its own pact, but not all others.
		s.Stop(0)
		copyDir(t, s.Dir[0]+".image", s.Dir[0])
		assert.OK(t, errors.Join(os.RemoveAll(filepath.Dir(link)), addUnreadablePact(place)))
		s.StartWith(0, "--witness="+link)
		s.WantKeys("alone first", 0)
		assert.OK(t, errors.Join(os.Mkdir(filepath.Dir(link), 0o700), os.Symlink(place, link)))
		awaitSuperseded(t, s, 0)
	})
}

func addUnreadablePact(place string) error {
	return os.MkdirAll(filepath.Join(filepath.Dir(pactsInForce(place)[0]), strings.Repeat("A", 26), "1", "record"), 0o700)
}

// The members of release 0.5 never listed the witness while their pact was in force. A failure of that must not cost them their failover.
func TestPairWhoseWitnessCannotBeListed(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s, place := newPair(t)
		s.Stop(0, 1)
		assert.OK(t, addUnreadablePact(place))
		s.Start(0, 1)
		s.AwaitLog(0, "the witness cannot say yet")
		s.Stop(1)
		s.Put(0, "alone")
		s.Start(1)
		s.AwaitLog(0, "the pair is healthy")
	})
}

// pactsInForce returns the folders of the pacts that have record 1, and lack record 3.
func pactsInForce(place string) (folders []string) {
	firsts, _ := filepath.Glob(filepath.Join(place, "*", "*", "*", "1"))
	for _, first := range firsts {
		if _, err := os.Stat(filepath.Join(filepath.Dir(first), "3")); err != nil {
			folders = append(folders, filepath.Dir(first))
		}
	}
	return folders
}

func TestCopyFromBeforeALaterPair(t *testing.T) {
	slow.Test(t)
	bubble.Each(t, map[string]func(*testing.T){
		"of a pair that had shrunk": func(t *testing.T) {
			s, _ := newPair(t)
			resizeSite(s, 1)
			s.Stop(0, 1)
			loseLaterPair(t, s)
		},
		"of a recovered member": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(0)
			s.Empty(1)
			s.Start(0)
			order(t, s, datadir.RecoverWithLoss, 0)
			s.WantKeys("first", 0)
			s.Stop(0)
			loseLaterPair(t, s)
		},
		"of three members": func(t *testing.T) {
			s := nt.NewSite(t, 3, "--witness="+t.TempDir()).Found()
			s.Put(0, "first")
			s.Stop(0, 1, 2)
			for _, dir := range s.Dir[:2] {
				copyDir(t, dir, dir+".image")
			}
			s.Start(0, 1, 2)
			resizeSite(s, 2)
			awaitWholePair(s)
			s.Put(0, "paired")
			s.Stop(0, 1, 2)
			for _, dir := range s.Dir[:2] {
				copyDir(t, dir+".image", dir)
			}
			s.Start(0, 1)
			time.Sleep(time.Minute)
			if s.Logs[0].Has("condition=superseded") != nil && s.Logs[1].Has("condition=superseded") != nil {
				t.Error("the copies go on without a word")
			}
		},
		"of three members that have begun a pact": func(t *testing.T) {
			s := nt.NewSite(t, 3, "--witness="+t.TempDir(), "--initial-size=1")
			_, stop := s.First(1).StartOne(t, 0)
			s.Put(0, "first")
			stop()
			s.Start(0, 2)
			s.StartWith(1, "--witness="+t.TempDir()) // so nobody holds the pact
			resizeSite(s, 2)
			s.AwaitLog(0, "do not use the same directory or bucket")
			resizeSite(s, 3)
			s.Stop(0, 1, 2)
			for _, dir := range s.Dir[:2] {
				copyDir(t, dir, dir+".image")
			}
			s.Start(0, 1, 2)
			resizeSite(s, 2)
			awaitWholePair(s)
			s.Put(0, "paired")
			s.Stop(0, 1, 2)
			for _, dir := range s.Dir[:2] {
				copyDir(t, dir+".image", dir)
			}
			s.Start(0, 1)
			time.Sleep(time.Minute)
			if s.Logs[0].Has("condition=superseded") != nil && s.Logs[1].Has("condition=superseded") != nil {
				t.Error("the copies go on without a word")
			}
		},
		"a pair that has grown is no copy": func(t *testing.T) {
			s := nt.NewSite(t, 3, "--witness="+t.TempDir()).Found()
			s.Put(0, "first")
			resizeSite(s, 2)
			awaitWholePair(s)
			resizeSite(s, 3)
			wantHarmlessRestart(s, "first", 0, 1, 2)
		},
		"its recovery outranks the partner": func(t *testing.T) {
			s := recoveredCopy(t)
			startWithoutWitness(t, s, 1)
			awaitSuperseded(t, s, 1)
			s.WantKeys("first", 0)
		},
		"its recovery stops the partner through the witness": func(t *testing.T) {
			s := recoveredCopy(t)
			time.Sleep(time.Second)
			s.Stop(0)
			s.Start(1)
			awaitSuperseded(t, s, 1)
			s.NeverLogged("ready to serve", 1)
		},
		"a single server that the operator has forced stays": func(t *testing.T) {
			s := grownPair(t)
			s.StartWith(0, "--force-new-cluster")
			s.Put(0, "forced")
			s.AwaitCluster(0)
			wantHarmlessRestart(s, "first forced", 0)
		},
		"a forced start is refused beside a later member": func(t *testing.T) {
			s := grownPair(t)
			s.Start(1)
			s.WantKeys("first paired", 1)
			s.StartWith(0, "--force-new-cluster")
			s.AwaitLog(0, "requires that no other member runs")
		},
		"a later member returns to a forced copy": func(t *testing.T) {
			s := grownPair(t)
			s.StartWith(0, "--force-new-cluster")
			s.WantKeys("first", 0)
			s.Start(1)
			awaitSuperseded(t, s, 1)
		},
		"its recovery overrules one of the pair": func(t *testing.T) {
			s := growPair(t)
			s.Stop(1)
			s.Empty(0)
			s.Start(1)
			order(t, s, datadir.RecoverWithLoss, 1)
			s.Start(0)
			awaitWhole(s, "first paired")
			awaitWholePair(s)
			s.Stop(0)
			s.Stop(1)
			copyDir(t, s.Dir[0]+".image", s.Dir[0])
			s.Start(0)
			awaitSuperseded(t, s, 0)
			s.AwaitLog(0, "from before a recovery")
			order(t, s, datadir.RecoverWithLoss, 0)
			s.WantKeys("first", 0)
			s.Start(1)
			awaitSuperseded(t, s, 1)
			s.NeverLogged("ready to serve", 1)
		},
		"a copy that the operator has forced stays": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(0, 1)
			copyDir(t, s.Dir[0], s.Dir[0]+".image")
			s.Start(0)
			s.Put(0, "alone")
			s.Start(1)
			awaitWholePair(s)
			s.Stop(0, 1)
			copyDir(t, s.Dir[0]+".image", s.Dir[0])
			s.StartWith(0, "--force-new-cluster")
			s.Put(0, "forced")
			wantHarmlessRestart(s, "first forced", 0)
		},
	})
}
