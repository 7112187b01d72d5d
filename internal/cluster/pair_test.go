package cluster_test

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// The simulator has the failures of a pair. These tests have what an operator does to one.

// newPair returns a whole pair with the key "first". It has grown from a single server.
func newPair(t *testing.T) (_ *nt.Site, witness string) {
	witness = t.TempDir()
	s := nt.NewSite(t, 2, "--witness="+witness).Found()
	s.Put(0, "first")
	awaitWholePair(s)
	return s, witness
}

func awaitWholePair(s *nt.Site) {
	time.Sleep(5 * time.Second)
	for _, name := range []condition.Name{condition.AwaitsPartner, condition.OneDisk, condition.NoFailover, condition.WitnessFailing} {
		s.AwaitCondition(name, 0, 0, 1)
	}
}

// crash stops both members, and leaves their files and the witness as they were before.
func crash(t *testing.T, s *nt.Site) {
	crashWith(t, s, strings.TrimPrefix(s.Flags[0], "--witness="))
}

// crashWith stops both members, and leaves their files and the other directories as they were before.
func crashWith(t *testing.T, s *nt.Site, others ...string) {
	dirs := append([]string{s.Dir[0], s.Dir[1]}, others...)
	synctest.Wait()
	for _, dir := range dirs {
		assert.OK(t, os.CopyFS(dir+".image", os.DirFS(dir)))
	}
	s.Stop(0, 1)
	for _, dir := range dirs {
		assert.OK(t, errors.Join(os.RemoveAll(dir), os.Rename(dir+".image", dir)))
	}
}

func TestPair(t *testing.T) {
	bubble.Each(t, map[string]func(*testing.T){
		"the last to stop must return": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(0)
			s.Put(1, "second")
			s.NeverLogged("runs without its partner", 1)
			s.AwaitCondition(condition.OneDisk, 1, 1)
			s.Stop(1)
			s.Start(0)
			s.AwaitCondition(condition.AwaitsPartner, 1, 0)
			s.Start(1)
			awaitWholePair(s)
			s.WantKeys("first second", 0, 1)
		},
		"a dead witness is replaced": func(t *testing.T) {
			s, witness := newPair(t)
			assert.OK(t, os.RemoveAll(witness))
			s.AwaitCondition(condition.WitnessFailing, 1, 0, 1)
			s.Flags = []string{"--witness=" + t.TempDir()}
			s.Stop(0)
			s.Put(1, "second")
			s.Start(0)
			s.AwaitLog(0, "ready to serve")
			s.Stop(1)
			s.Put(0, "third")
			s.Start(1)
			awaitWholePair(s)
			s.WantKeys("first second third", 0, 1)
		},
		"a missing share is not made again with an unused --wal-dir": func(t *testing.T) {
			s, witness := newPair(t)
			s.Stop(1)
			assert.OK(t, os.RemoveAll(witness))
			s.StartWith(1, "--wal-dir="+t.TempDir())
			s.WantKeys("first", 1)
			if _, err := os.Stat(witness); err == nil {
				t.Error("the member has made a local directory its witness")
			}
		},
		"two places": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(1)
			s.StartWith(1, "--witness="+t.TempDir())
			s.AwaitLog(0, "do not use the same directory or bucket")
			s.AwaitCondition(condition.NoFailover, 1, 0, 1)
		},
		"the flag is removed": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(1)
			s.Stop(0)
			flags := s.Flags
			s.Flags = nil
			s.Start(0)
			time.Sleep(time.Minute)
			s.Put(0, "second")
			s.AwaitCondition(condition.OneDisk, 1, 0)
			s.StartWith(1, flags...)
			s.AwaitCondition(condition.OneDisk, 0, 0)
			s.AwaitCondition(condition.NoFailover, 1, 1)
			s.WantKeys("first second", 0, 1)
		},
		"one member lacks the flag": func(t *testing.T) {
			s, _ := newPair(t)
			crash(t, s)
			s.Start(0)
			s.Flags = nil
			s.Start(1)
			s.AwaitCondition(condition.NoFailover, 1, 0)
			s.AwaitLog(0, "it runs without --witness")
		},
		"a lone member starts without --peers": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(1)
			s.Stop(0)
			s.StartWith(0, "--peers=", "--witness=", "--advertise-client-urls="+s.Clients[0], "--listen-peer-urls="+s.Peers[0])
			time.Sleep(time.Minute)
			s.Put(0, "second")
			s.AwaitCondition(condition.OneDisk, 1, 0)
		},
		"one member returns after a crash of both": func(t *testing.T) {
			s, _ := newPair(t)
			crash(t, s)
			s.Start(1)
			s.AwaitLog(1, "this server is a member")
			if strings.Contains(s.Logs[1].String(), "the end of the Raft log is uncertain") { // its last frame ends with a sector
				s.AwaitCondition(condition.AwaitsPartner, 1, 1)
				s.Start(0)
			}
			s.WantKeys("first", 1)
		},
		"a forced member spends the pact": func(t *testing.T) {
			s, _ := newPair(t)
			crash(t, s)
			s.StartWith(0, "--force-new-cluster")
			s.Put(0, "forced")
			s.Stop(0)
			s.Start(1)
			s.AwaitCondition(condition.AwaitsPartner, 1, 1)
		},
		"a single server serves while it grows": func(t *testing.T) {
			s := nt.NewSite(t, 2, "--witness="+t.TempDir())
			_, stop := s.First(1).StartOne(t, 0)
			s.Put(0, "first")
			stop()
			s.StartWith(0, "--initial-size=1")
			s.Call(0, "the resize", func(ctx context.Context, conn *grpc.ClientConn) error {
				_, err := sizepb.NewMembershipClient(conn).Resize(ctx, &sizepb.ResizeRequest{Members: 2})
				return err
			})
			s.Put(0, "second")
			s.Start(1)
			awaitWholePair(s)
			s.WantKeys("first second", 1)
		},
		"a witness that never worked is removed": func(t *testing.T) {
			s := nt.NewSite(t, 2, "--witness="+t.TempDir()+"/no/share").Found()
			s.Stop(1)
			s.Stop(0)
			s.Flags = nil
			s.Start(0)
			time.Sleep(time.Minute)
			s.Put(0, "first")
		},
		"a copy from an outage of the witness": func(t *testing.T) {
			s, witness := newPair(t)
			assert.OK(t, os.Rename(witness, witness+".away"))
			s.Stop(1)
			s.Stop(0)
			assert.OK(t, os.CopyFS(s.Dir[0]+".image", os.DirFS(s.Dir[0])))
			s.Start(0, 1)
			s.AwaitCondition(condition.NoFailover, 1, 0, 1)
			assert.OK(t, os.Rename(witness+".away", witness))
			awaitWholePair(s)
			s.Empty(0)
			s.Stop(1)
			assert.OK(t, os.Rename(s.Dir[0]+".image", s.Dir[0]))
			s.Start(0)
			s.AwaitCondition(condition.Superseded, 1, 0)
		},
		"authentication": func(t *testing.T) {
			s, _ := newPair(t)
			nt.Users(t, s.Clients[0])
			s.Stop(1)
			s.AwaitCondition(condition.OneDisk, 1, 0)
			s.Start(1)
			awaitWholePair(s)
		},
		"three members": func(t *testing.T) {
			nt.NewSite(t, 3, "--witness="+t.TempDir()).Found().AwaitCondition(condition.WitnessUnused, 1, 0, 1, 2)
		},
	})
}
