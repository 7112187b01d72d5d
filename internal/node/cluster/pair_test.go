package cluster_test

import (
	"os"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/test/bubble"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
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

func TestPair(t *testing.T) {
	bubble.Each(t, map[string]func(*testing.T){
		"the last to stop must return": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(0)
			s.Put(1, "second")
			s.NeverLogged("goes on without its partner", 1)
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
			kt.OK(t, os.RemoveAll(witness))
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
		"two places": func(t *testing.T) {
			s, _ := newPair(t)
			s.Stop(1)
			s.StartWith(1, "--witness="+t.TempDir())
			s.AwaitLog(0, "do not share that place")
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
			s.StartWith(1, flags...)
			s.AwaitCondition(condition.NoFailover, 1, 1)
			s.WantKeys("first second", 0, 1)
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
