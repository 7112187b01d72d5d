package raft

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"sort"
	"sync"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// The type "applied" is a batch that the tail holds in memory.
type applied struct {
	after drivers.End
	batch *drivers.Batch
	// marked is the batch with its mark and its checksums. chain is the hash of the log up to and including the batch.
	marked sqlite.Marked
	chain  uint64
	bytes  int
	// foreign is set if no Append call of this process waits for the batch, for example because another member proposed it.
	foreign bool
	// command is set if the batch has entered the tail ahead of the disk. The field "marked" is then valid only once it is committed.
	command []byte
}

// seal gives a batch its mark and its checksums. That happens when it is committed, because it may then wait in memory for minutes.
func (a *applied) seal(e *raftpb.Entry) {
	a.marked = sqlite.Marked{Batch: a.batch, Mark: encodeMark(entryID{e.GetIndex(), e.GetTerm()}, a.chain)}
	a.marked.Seal(a.after.Position)
}

func (a *applied) end() drivers.End {
	return drivers.End{Position: a.after.Position + int64(len(a.batch.Entries)), Batch: a.batch.ID}
}

// entryID identifies a Raft entry.
type entryID struct{ index, term uint64 }

// keptBytes is how many bytes of flushed batches (those already in the database) the tail retains, so that Log.Follow can read from memory.
const keptBytes = 1 << 20

// tail is the end of the log, in memory. It has every committed batch that is not flushed yet, and some flushed ones.
type tail struct {
	machine machine.Machine

	mu sync.RWMutex
	// batches holds consecutive batches, up to the end of the log. Those in batches[:flushed] are also in the database.
	batches      []*applied
	flushed      int
	ahead        int // so many of the last batches are not committed yet (single.go)
	aheadBytes   int // their size
	bytes        int // total size of the committed batches
	pendingBytes int // total size of the unflushed ones among them
	end          drivers.End
	chain        uint64
	// foreign is the end of the last batch that no local Append call waited for (see applied.foreign).
	foreign drivers.End

	moved     wait.Signal // a batch was added
	filled    wait.Signal // pendingBytes rose above 0, or reached flushBytes
	other     wait.Signal // a batch with applied.foreign set was added, or the tail was reset
	room      wait.Signal // batches were flushed
	confirmed wait.Signal // a batch is no longer ahead
}

func newTail(end drivers.End, chain uint64) *tail {
	return &tail{end: end, chain: chain, foreign: end}
}

// add adds a committed batch.
func (t *tail) add(a *applied) {
	t.mu.Lock()
	t.push(a)
	t.count(a)
	if a.foreign {
		t.foreign = t.end
	}
	t.mu.Unlock()
	t.moved.All()
	if a.foreign {
		t.other.All()
	}
}

func (t *tail) push(a *applied) {
	t.batches = append(t.batches, a)
	t.end, t.chain = a.end(), a.chain
}

// count adds the size of a committed batch. The caller holds t.mu.
func (t *tail) count(a *applied) {
	for i := range a.batch.Entries {
		a.bytes += len(a.batch.Entries[i].Meta) + len(a.batch.Entries[i].Value) + entryOverhead
	}
	t.bytes += a.bytes
	t.pendingBytes += a.bytes
	if t.pendingBytes == a.bytes || t.pendingBytes >= t.machine.Size(flushBytes) {
		t.filled.All()
	}
}

func (t *tail) addAhead(a *applied) {
	t.mu.Lock()
	t.push(a)
	t.ahead++
	t.aheadBytes += len(a.command)
	t.mu.Unlock()
	t.moved.All()
}

// confirmFirst records that the first batch that was ahead is committed.
func (t *tail) confirmFirst() {
	t.mu.Lock()
	a := t.batches[len(t.batches)-t.ahead]
	t.count(a)
	t.ahead--
	t.aheadBytes -= len(a.command)
	t.mu.Unlock()
	t.confirmed.All()
}

func (t *tail) batchesAhead() []*applied {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Clip(t.batches[len(t.batches)-t.ahead:])
}

// missingBytes returns the size of all batches that the database lacks.
func (t *tail) missingBytes() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.pendingBytes + t.aheadBytes
}

// entryOverhead estimates the memory of an entry without its meta and value.
const entryOverhead = 72

// reset empties the tail and sets its end.
func (t *tail) reset(end drivers.End, chain uint64) {
	t.mu.Lock()
	t.batches, t.flushed, t.bytes, t.pendingBytes = nil, 0, 0, 0
	t.end, t.chain, t.foreign = end, chain, end
	t.mu.Unlock()
	t.moved.All()
	t.other.All()
	t.room.All()
}

func (t *tail) ends() (drivers.End, uint64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.end, t.chain
}

// unflushed returns the next committed batches to flush: those that fit in the byte limit, but at least one. The second result is
// tail.pendingBytes.
func (t *tail) unflushed(most int) (batches []*applied, pendingBytes int) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	size, n := 0, t.flushed
	for n < len(t.batches)-t.ahead && (size == 0 || size+t.batches[n].bytes <= most) {
		size += t.batches[n].bytes
		n++
	}
	return t.batches[t.flushed:n:n], t.pendingBytes
}

// flushedTo marks the next n batches as flushed. It then drops the oldest flushed batches until at most keptBytes of them remain.
func (t *tail) flushedTo(n int) {
	t.mu.Lock()
	for _, a := range t.batches[t.flushed : t.flushed+n] {
		t.pendingBytes -= a.bytes
	}
	t.flushed += n
	drop := 0
	for drop < t.flushed && t.bytes > t.machine.Size(keptBytes)+t.pendingBytes {
		t.bytes -= t.batches[drop].bytes
		drop++
	}
	if drop > 0 {
		t.batches = append([]*applied(nil), t.batches[drop:]...)
		t.flushed -= drop
	}
	t.mu.Unlock()
	t.room.All()
}

func (t *tail) pending() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.pendingBytes
}

// since returns the batches that follow the given end. ok is false if the tail does not reach back that far. The error is
// drivers.ErrDiverged if the log never had that end.
func (t *tail) since(after drivers.End) (batches []*applied, ok bool, err error) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if after == t.end {
		return nil, true, nil
	}
	i := sort.Search(len(t.batches), func(i int) bool { return t.batches[i].after.Position >= after.Position })
	switch {
	case after.Position >= t.end.Position:
		return nil, true, drivers.ErrDiverged
	case i == 0 && (len(t.batches) == 0 || t.batches[0].after.Position > after.Position):
		return nil, false, nil
	case i == len(t.batches) || t.batches[i].after != after:
		return nil, true, drivers.ErrDiverged
	}
	return t.batches[i:len(t.batches):len(t.batches)], true, nil
}

// movedByOthers reports whether something other than this process's appends has moved the log away from the given end. That is the
// case if a later batch has applied.foreign set, or if the log is now shorter.
func (t *tail) movedByOthers(than drivers.End) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.foreign.Position > than.Position || t.end.Position < than.Position
}

// allUnflushed returns all unflushed batches.
func (t *tail) allUnflushed() []*applied {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.batches[t.flushed:len(t.batches):len(t.batches)]
}

func (t *tail) entry(position int64) (*drivers.Entry, bool) {
	a := t.batchAt(position)
	if a == nil {
		return nil, false
	}
	return &a.batch.Entries[position-a.after.Position-1], true
}

// batchAt returns the batch that has the position, or nil.
func (t *tail) batchAt(position int64) *applied {
	t.mu.RLock()
	defer t.mu.RUnlock()
	i := sort.Search(len(t.batches), func(i int) bool { return t.batches[i].end().Position >= position })
	if i == len(t.batches) || position <= t.batches[i].after.Position {
		return nil
	}
	return t.batches[i]
}

// dropFlushed drops the flushed batches, so that the tail cannot return entries that are scrubbed from the database.
func (t *tail) dropFlushed() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range t.batches[:t.flushed] {
		t.bytes -= a.bytes
	}
	t.batches = append([]*applied(nil), t.batches[t.flushed:]...)
	t.flushed = 0
}

// cloned returns a deep copy of entries. It copies the Value fields only if "values" is set. The Meta fields are short-lived and share one
// allocation. Each Value has its own allocation, so a caller that keeps one value does not keep the others in memory.
func cloned(entries []drivers.Entry, values bool) []drivers.Entry {
	size := 0
	for i := range entries {
		size += len(entries[i].Meta)
	}
	metas := make([]byte, 0, size)
	out := make([]drivers.Entry, len(entries))
	for i := range entries {
		e := &entries[i]
		at := len(metas)
		metas = append(metas, e.Meta...)
		out[i] = drivers.Entry{Position: e.Position, Kind: e.Kind, Meta: metas[at:len(metas):len(metas)]}
		if values {
			out[i].Value = bytes.Clone(e.Value)
		}
	}
	return out
}

func withMarks(batches []*applied) []sqlite.Marked {
	out := make([]sqlite.Marked, len(batches))
	for i, a := range batches {
		out[i] = a.marked
	}
	return out
}

func encodeMark(e entryID, chain uint64) (m sqlite.Mark) {
	binary.BigEndian.PutUint64(m[:], e.index)
	binary.BigEndian.PutUint64(m[8:], e.term)
	binary.BigEndian.PutUint64(m[16:], chain)
	return m
}

func decodeMark(m sqlite.Mark) (e entryID, chain uint64) {
	return entryID{binary.BigEndian.Uint64(m[:]), binary.BigEndian.Uint64(m[8:])}, binary.BigEndian.Uint64(m[16:])
}

func encodeMarkerData(end drivers.End, chain uint64) []byte {
	out := binary.BigEndian.AppendUint64(nil, uint64(end.Position))
	out = append(out, end.Batch[:]...)
	return binary.BigEndian.AppendUint64(out, chain)
}

func decodeMarkerData(data []byte) (end drivers.End, chain uint64, err error) {
	if len(data) == 0 {
		return end, 0, nil
	}
	if len(data) != 8+len(end.Batch)+8 {
		return end, 0, fmt.Errorf("%w: a marker of the Raft log is invalid", drivers.ErrCorrupt)
	}
	end.Position = int64(binary.BigEndian.Uint64(data))
	copy(end.Batch[:], data[8:])
	return end, binary.BigEndian.Uint64(data[8+len(end.Batch):]), nil
}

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
