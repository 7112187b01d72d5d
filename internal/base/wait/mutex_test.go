package wait

import (
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// holdInTurn starts a goroutine for each lock, which holds it for a second. It checks after how many seconds each got its lock.
func holdInTurn(t *testing.T, locks []sync.Locker, want []time.Duration) {
	simtime.Test(t, func(t *testing.T) {
		start := time.Now()
		var all sync.WaitGroup
		for i, l := range locks {
			all.Go(func() {
				l.Lock()
				defer l.Unlock()
				if got := time.Since(start); got != want[i]*time.Second {
					t.Errorf("goroutine %d got the lock after %v, want %v", i, got, want[i]*time.Second)
				}
				time.Sleep(time.Second)
			})
			synctest.Wait()
		}
		all.Wait()
	})
}

type reader struct{ m *RWMutex }

func (r reader) Lock()   { r.m.RLock() }
func (r reader) Unlock() { r.m.RUnlock() }

func TestMutexServesInOrder(t *testing.T) {
	m := new(Mutex)
	holdInTurn(t, []sync.Locker{m, m, m, m}, []time.Duration{0, 1, 2, 3})
	if first, second := m.TryLock(), m.TryLock(); !first || second {
		t.Errorf("TryLock returned %v, then %v", first, second)
	}
}

func TestReadersAndWritersAlternate(t *testing.T) {
	w := new(RWMutex)
	r := reader{w}
	holdInTurn(t, []sync.Locker{r, r, w, w, r, r}, []time.Duration{0, 0, 1, 3, 2, 2})
}

func TestWriterExcludesAll(t *testing.T) {
	var m RWMutex
	var all sync.WaitGroup
	var begun, ended int
	for range 8 {
		all.Go(func() {
			for range 1000 {
				m.Lock()
				begun++
				runtime.Gosched()
				ended++
				m.Unlock()
				m.RLock()
				if begun != ended {
					t.Error("a reader ran beside a writer")
				}
				m.RUnlock()
			}
		})
	}
	all.Wait()
}
