package raft

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// A watcher that catches up asks the log for its end from within a scan. A copy that arrives meanwhile must not wait for that scan.
func TestCopyIsInstalledWithinCallback(t *testing.T) {
	slow.Test(t)
	reads := map[string]func(*testing.T, *Log, int64, func([]drivers.Entry) error) error{
		"Scan": func(t *testing.T, l *Log, upTo int64, fn func([]drivers.Entry) error) error {
			return l.Scan(t.Context(), drivers.ScanOptions{UpTo: upTo, Values: true}, fn)
		},
		"Follow": func(t *testing.T, l *Log, _ int64, fn func([]drivers.Entry) error) error {
			return l.Follow(t.Context(), drivers.End{}, func(b *drivers.Batch) error { return fn(b.Entries) })
		},
	}
	for name, read := range reads {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.found(1)
				c.addLearner(c.put(10))
				c.put(2 << 20) // a scan takes it in a part of its own
				end := c.put(10)
				c.same(1, 2, end)
				c.fabric.isolate(2, true)
				time.Sleep(time.Second) // the leader keeps its Raft log for a member that is active
				l := c.log(2)
				for range 70 {
					c.put(10)
				}
				if err := errors.Join(l.flush(t.Context()), c.log(1).saveAll(t.Context())); err != nil {
					t.Fatal(err)
				}
				l.tail.dropFlushed()
				c.log(1).requestCut(c.log(1).node.Load())
				time.Sleep(time.Second)

				var got, want []int64
				for p := range end.Position {
					want = append(want, p+1)
				}
				epoch := l.Epoch()
				err := read(t, l, end.Position, func(entries []drivers.Entry) error {
					c.fabric.isolate(2, false)
					if time.Sleep(5 * time.Second); l.Epoch() == epoch {
						return errors.New("the copy waits for the callback")
					}
					for _, e := range entries {
						got = append(got, e.Position)
					}
					if got[len(got)-1] >= end.Position && l.Known().End.Position > end.Position {
						return errEnough
					}
					return nil
				})
				if !errors.Is(err, errEnough) || !slices.Equal(got, want) {
					t.Errorf("got the positions %v and the error %v, want %v", got, err, want)
				}
			})
		})
	}
}
