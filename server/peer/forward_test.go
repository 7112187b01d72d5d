package peer

import (
	"context"
	"errors"
	"testing"

	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/test/kit/await"
)

// GiveUp fails a pending call at once, and the connection still serves the next call.
func TestGiveUp(t *testing.T) {
	asked, release := make(chan string, 2), make(chan struct{})
	m := start(t, memberOptions{answering: func(c *peerpb.Call) {
		asked <- c.GetMethod()
		if c.GetMethod() == "slow" {
			<-release
		}
	}})
	defer close(release)
	n, _ := network(t, nil, m.url)
	reach(t, n, m, 1)
	lost := make(chan error, 1)
	go func() {
		_, err := n.Forward(context.Background(), other, &peerpb.Call{Method: "slow"})
		lost <- err
	}()
	await.Value(t, "the call", asked)
	n.GiveUp(other)
	if err := await.Value(t, "the end of the call", lost); !errors.Is(err, ErrLost) {
		t.Error(err)
	}
	n.GiveUp(self) // an unknown peer is ignored
	if a, err := n.Forward(t.Context(), other, &peerpb.Call{Method: "fast"}); err != nil || string(a.GetResponse()) != "fast:" {
		t.Errorf("the next call: %v, %v", a, err)
	}
}

// Calls that block, such as those of locks, never keep a later call from starting.
func TestMoreCallsThanWorkers(t *testing.T) {
	const calls = 2 * keptWorkers
	started, release := make(chan struct{}, calls), make(chan struct{})
	w := workers{idle: make(chan *peerpb.Call), handle: func(*peerpb.Call) {
		started <- struct{}{}
		<-release
	}}
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		for range calls {
			w.start(new(peerpb.Call))
		}
		w.stop()
	}()
	for range calls {
		await.Value(t, "a call", started)
	}
	close(release)
	await.Value(t, "the end of the workers", stopped)
}
