package pki

import (
	"context"
	"log/slog"
	"testing"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// shrunkLog has only the member a.
type shrunkLog struct {
	Log
	text     string
	removing bool
}

func (l *shrunkLog) Latest() (string, []string) { return l.text, []string{"a"} }
func (l *shrunkLog) Removing() bool             { return l.removing }

func (l *shrunkLog) Swap(_ context.Context, _, next string) (bool, error) {
	l.text = next
	return true, nil
}

// The last but one member must vote for its own removal, so its key must work until Raft has committed that.
func TestEvictionAwaitsRaft(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	self := func(name string) Self {
		return Self{name, trust.Address{ClientURL: "https://" + name + ":2379", PeerURL: "https://" + name + ":2380"}}
	}
	path := t.TempDir()
	must(Founder{Dir: path, Self: self("a")}.Found(t.Context()))
	a, err := Open(path, machine.Machine{})
	must(err)
	b, err := newIdentity(machine.Machine{})
	must(err)
	r := a.record.Clone()
	must(r.Add(b.entry(self("b"))))
	must(r.Evict("b"))
	k := &Keeper{identity: a.identity, o: KeeperOptions{Logger: slog.New(slog.DiscardHandler)}, stored: r, files: writer{identity: a.identity, dir: path}}
	k.known.Store(r)

	log := &shrunkLog{text: r.Encode()}
	for _, log.removing = range []bool{true, false} {
		done := k.reconcile(t.Context(), log)
		logged, err := trust.Decode(log.text)
		must(err)
		if trusted := logged.Trusts(b.keyID); trusted != log.removing || done == log.removing {
			t.Errorf("Raft counts b: %t. Got trusted=%t, done=%t", log.removing, trusted, done)
		}
	}
}
