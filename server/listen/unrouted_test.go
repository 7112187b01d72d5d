package listen

import (
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// silent is a connection that leaves only when it is closed.
type silent struct {
	leave  func()
	closed bool
}

func (c *silent) Close() error {
	c.closed = true
	go c.leave()
	return nil
}

func TestOldestUnroutedConnGivesWay(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s, began := newUnroutedConns(2), time.Now()
		admit := func(wantAt time.Duration) *silent {
			t.Helper()
			c := new(silent)
			if c.leave = s.admit(c); time.Since(began) != wantAt {
				t.Fatalf("admitted after %v, want %v", time.Since(began), wantAt)
			}
			return c
		}
		first, second := admit(0), admit(0)
		time.AfterFunc(time.Second, second.leave)
		third := admit(time.Second)
		fourth := admit(unroutedTime)
		if !first.closed || second.closed || third.closed || fourth.closed {
			t.Errorf("closed: %v %v %v %v, want only the first", first.closed, second.closed, third.closed, fourth.closed)
		}
	})
}
