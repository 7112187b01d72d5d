package raft

import "sort"

// Hash is the hash of all commands up to a position of the log. Position is normally the end of a batch. Members with the same log
// have the same hashes.
type Hash struct {
	Position int64
	// Sum is the hash. It is 0 if HashesAt was given a position in the middle of a batch.
	Sum uint64
}

// Hashes returns hashes of the log at positions that are spread evenly over the batches in memory. The argument limits the number of
// hashes. The result is ordered by position, and its last hash is at the end of the log.
func (l *Log) Hashes(most int) []Hash {
	most = max(most, 1)
	t := l.tail
	t.mu.RLock()
	defer t.mu.RUnlock()
	n := len(t.batches)
	if n == 0 {
		return []Hash{{t.end.Position, t.chain}}
	}
	step := (n + most - 1) / most
	out := make([]Hash, 0, most)
	for i := (n - 1) % step; i < n; i += step {
		out = append(out, Hash{t.batches[i].end().Position, t.batches[i].chain})
	}
	return out
}

// HashesAt returns the hashes at the given positions. It omits positions that are not in memory.
func (l *Log) HashesAt(positions []int64) (out []Hash) {
	t := l.tail
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, p := range positions {
		if p == t.end.Position {
			out = append(out, Hash{p, t.chain})
			continue
		}
		i := sort.Search(len(t.batches), func(i int) bool { return t.batches[i].end().Position >= p })
		switch {
		case i == len(t.batches) || p <= t.batches[0].after.Position:
		case t.batches[i].end().Position == p:
			out = append(out, Hash{p, t.batches[i].chain})
		default:
			out = append(out, Hash{Position: p})
		}
	}
	return out
}
