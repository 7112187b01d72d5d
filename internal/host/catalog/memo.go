package catalog

import "sync"

// memoSize bounds the entries of a memo.
const memoSize = 1 << 14

// memo remembers the results of a costly function. When it is full, it forgets a random entry. It is safe for concurrent use.
type memo[K comparable, V any] struct {
	mu      sync.Mutex
	entries map[K]V
}

func (m *memo[K, V]) get(key K) (V, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	value, ok := m.entries[key]
	return value, ok
}

func (m *memo[K, V]) put(key K, value V) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.entries == nil {
		m.entries = map[K]V{}
	}
	for old := range m.entries {
		if len(m.entries) < memoSize {
			break
		}
		delete(m.entries, old)
	}
	m.entries[key] = value
}
