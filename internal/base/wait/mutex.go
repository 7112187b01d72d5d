package wait

import (
	"sync"
	"sync/atomic"
)

// A Mutex is a sync.Mutex that may be held during a wait for the disk, the network or a timer.
//
// In a testing/synctest bubble, time stands still while a goroutine waits for a sync.Mutex. So a holder that sleeps would never wake.
// A wait for this Mutex lets time pass. Waiters get the lock in turn. The zero value is unlocked.
type Mutex struct {
	users atomic.Int32 // the holder and the waiters
	queue queue
}

// Lock waits until m is free, and locks it.
func (m *Mutex) Lock() {
	if m.users.Add(1) > 1 {
		m.queue.wait()
	}
}

// TryLock locks m if it is free, and reports whether it was.
func (m *Mutex) TryLock() bool { return m.users.CompareAndSwap(0, 1) }

// Unlock unlocks m, which must be locked.
func (m *Mutex) Unlock() {
	switch waiters := m.users.Add(-1); {
	case waiters < 0:
		panic("wait: unlock of an unlocked Mutex")
	case waiters > 0:
		m.queue.admit(1)
	}
}

// An RWMutex is to sync.RWMutex what Mutex is to sync.Mutex. A waiting writer holds back new readers, and these go before the next writer.
type RWMutex struct {
	writer  Mutex
	readers atomic.Int32 // those that hold the lock or wait for it, less writerMark while there is a writer
	leaving atomic.Int32 // the readers that the writer waits for

	readerQueue, writerQueue queue
}

const writerMark = 1 << 30

// RLock locks m for reading.
func (m *RWMutex) RLock() {
	if m.readers.Add(1) < 0 {
		m.readerQueue.wait()
	}
}

// RUnlock undoes one RLock.
func (m *RWMutex) RUnlock() {
	switch n := m.readers.Add(-1); {
	case n == -1 || n == -1-writerMark:
		panic("wait: RUnlock of an unlocked RWMutex")
	case n < 0 && m.leaving.Add(-1) == 0:
		m.writerQueue.admit(1)
	}
}

// Lock locks m for writing.
func (m *RWMutex) Lock() {
	m.writer.Lock()
	if active := m.readers.Add(-writerMark) + writerMark; active != 0 && m.leaving.Add(active) != 0 {
		m.writerQueue.wait()
	}
}

// TryLock locks m for writing if it is free, and reports whether it was.
func (m *RWMutex) TryLock() bool {
	if !m.writer.TryLock() {
		return false
	}
	free := m.readers.CompareAndSwap(0, -writerMark)
	if !free {
		m.writer.Unlock()
	}
	return free
}

// TryRLock locks m for reading if there is no writer, and reports whether it has.
func (m *RWMutex) TryRLock() bool {
	for n := m.readers.Load(); n >= 0; n = m.readers.Load() {
		if m.readers.CompareAndSwap(n, n+1) {
			return true
		}
	}
	return false
}

// Unlock undoes Lock.
func (m *RWMutex) Unlock() {
	if waiting := m.readers.Add(writerMark); waiting > 0 {
		m.readerQueue.admit(uint64(waiting))
	}
	m.writer.Unlock()
}

// A Once is to sync.Once what Mutex is to sync.Mutex.
type Once struct {
	mu   Mutex
	once sync.Once
}

// Do calls fn if this is the first call. Other calls wait until fn has returned.
func (o *Once) Do(fn func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.once.Do(fn)
}

// A queue is a semaphore that admits goroutines in the order of their arrival.
type queue struct {
	mu                sync.Mutex
	moved             sync.Cond
	arrived, admitted uint64
}

func (q *queue) wait() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.moved.L == nil {
		q.moved.L = &q.mu
	}
	q.arrived++
	for ticket := q.arrived; q.admitted < ticket; {
		q.moved.Wait()
	}
}

// admit lets n more goroutines pass. They need not have arrived yet.
func (q *queue) admit(n uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.admitted += n
	q.moved.Broadcast()
}
