package raft

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// Healing
//
// The database calls Log.heal from a read that meets damaged rows. Log.heal looks in the tail and the Raft log first.
// Then it asks all other members at once, and takes the first intact row for each position. That needs no leader and no majority: the
// position is committed, so all members have the same entry there (R9).
//
// The read holds Log.dbMu, and may be part of the store's commit loop. So Log.heal must not take that lock, and must not wait for the
// Raft loop. It gives up when a copy is about to replace the database.

const (
	// healTimeout limits the wait for the other members.
	healTimeout = 3 * time.Second
	// A member that let healTimeout pass gets only silentTimeout, until it answers or silentFor has passed.
	silentTimeout = 100 * time.Millisecond
	silentFor     = time.Minute
	// A row that was not found is not looked for again for missedFor. At most maxMissed such rows are remembered.
	missedFor = time.Second
	maxMissed = 1 << 16
	// One answer to another member has at most healRows rows. No more rows are read once it has healBytes.
	healRows  = 1024
	healBytes = 4 << 20
	// healStep is the number of rows that are read between two checks of healBytes.
	healStep = 8
)

// rowSource is the optional part of a Network.
type rowSource interface {
	SoundRows(ctx context.Context, from uint64, positions []int64) ([]sqlite.Row, error)
}

// SoundRows returns committed rows that pass their checksums, for another member. It omits the other positions, and never heals. The
// result is limited in rows and bytes, so the caller should ask again for the rest, until it gets nothing.
func (l *Log) SoundRows(ctx context.Context, positions []int64) (rows []sqlite.Row, err error) {
	if err := l.usable(ctx); err != nil {
		return nil, fmt.Errorf("sound rows: %w", err)
	}
	// Do not wait for a replacement of the database. That may wait for a read which is asking the caller for rows.
	if !l.dbMu.TryRLock() {
		return nil, fmt.Errorf("sound rows: %w", errReplaced)
	}
	defer l.dbMu.RUnlock()
	if l.db == nil {
		return nil, fmt.Errorf("sound rows: %w", errReplaced)
	}
	size := 0
	for step := range slices.Chunk(positions[:min(len(positions), healRows)], healStep) {
		s := newSearch(step)
		l.searchTail(s) // first, because a flush moves rows from there into the database
		stored, err := l.db.SoundRows(ctx, s.missing())
		if err != nil {
			return nil, err
		}
		s.offer(stored)
		for _, r := range s.found {
			size += len(r.Meta) + len(r.Value)
		}
		rows = append(rows, s.found...)
		if size >= healBytes {
			break
		}
	}
	return rows, nil
}

// MendValue implements drivers.Mender, for this member's database.
func (l *Log) MendValue(ctx context.Context, position int64, value []byte) (proven bool, _ error) {
	err := l.withDB(ctx, func(ctx context.Context, db *sqlite.Log) (err error) {
		proven, err = db.MendValue(ctx, position, value)
		return err
	})
	return proven, err
}

// search collects one intact row for each of some positions.
type search struct {
	wanted map[int64]bool
	found  []sqlite.Row
}

func newSearch(positions []int64) *search {
	s := &search{wanted: make(map[int64]bool, len(positions))}
	for _, p := range positions {
		s.wanted[p] = true
	}
	return s
}

// offer keeps the rows that are wanted and intact.
func (s *search) offer(rows []sqlite.Row) {
	for _, r := range rows {
		if !s.wanted[r.Position] || !r.Checked || r.Damaged {
			continue
		}
		if meta, value := r.Sound(); meta && value {
			delete(s.wanted, r.Position)
			s.found = append(s.found, r)
		}
	}
}

// missing returns the positions that still lack a row, in ascending order.
func (s *search) missing() []int64 { return slices.Sorted(maps.Keys(s.wanted)) }

// heal returns intact rows for as many of the positions as it can. dbCtx is that of the database which asks.
func (l *Log) heal(ctx, dbCtx context.Context, positions []int64) []sqlite.Row {
	s := newSearch(slices.DeleteFunc(slices.Clone(positions), l.missed.has))
	l.searchTail(s)
	l.searchRaftLog(ctx, s)
	for i := range s.found { // the reader will own these bytes, which the tail and the Raft log's cache still use
		r := &s.found[i]
		r.Meta, r.Value = bytes.Clone(r.Meta), bytes.Clone(r.Value)
	}
	n := l.node.Load()
	if n == nil || len(s.wanted) == 0 {
		return s.found
	}
	if source, ok := n.net.(rowSource); ok {
		conf := n.conf.Load()
		others := slices.DeleteFunc(slices.Concat(conf.GetVoters(), conf.GetLearners()), func(id uint64) bool { return id == n.id })
		(&asking{source: source, members: others, silent: &l.silent}).run(ctx, dbCtx, s)
	}
	if ctx.Err() == nil && dbCtx.Err() == nil {
		l.missed.add(missedFor, s.missing()...)
	}
	return s.found
}

// asking asks other members for rows.
type asking struct {
	source  rowSource
	members []uint64
	silent  *recent[uint64]
}

// run returns when s is complete, when all members have answered or timed out, or when ctx ends. In the last case the calls go on
// under dbCtx. Otherwise impatient readers would never reveal a silent member.
func (a *asking) run(ctx, dbCtx context.Context, s *search) {
	calls, cancel := context.WithCancel(dbCtx)
	answers, positions := make(chan []sqlite.Row), s.missing()
	returned := make(chan struct{})
	defer close(returned)
	var running sync.WaitGroup
	for _, id := range a.members {
		running.Go(func() {
			a.ask(calls, id, positions, func(rows []sqlite.Row) {
				select {
				case answers <- rows:
				case <-returned:
				}
			})
		})
	}
	go func() {
		running.Wait()
		cancel()
	}()
	for len(s.wanted) > 0 {
		select {
		case rows := <-answers:
			s.offer(rows)
		case <-calls.Done():
			return
		case <-ctx.Done():
			return
		}
	}
	cancel()
}

// ask passes on what one member has of the positions. It ignores errors: the read reports the damage if no member helps.
func (a *asking) ask(ctx context.Context, id uint64, positions []int64, pass func([]sqlite.Row)) {
	limit := healTimeout
	if a.silent.has(id) {
		limit = silentTimeout
	}
	began, answered := time.Now(), false
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for chunk := range slices.Chunk(positions, healRows) {
		for rest := newSearch(chunk); len(rest.wanted) > 0; rest.found = nil {
			rows, err := a.source.SoundRows(ctx, id, rest.missing())
			if err != nil {
				if !answered && time.Since(began) >= healTimeout {
					a.silent.add(silentFor, id)
				}
				return
			}
			answered = true
			a.silent.remove(id)
			rest.offer(rows)
			if len(rest.found) == 0 {
				break
			}
			pass(rest.found)
		}
	}
}

// recent is a set whose elements expire. The zero value is empty, and safe for concurrent use.
type recent[K comparable] struct {
	mu    sync.Mutex
	until map[K]time.Time
}

func (r *recent[K]) has(key K) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Now().Before(r.until[key])
}

// add adds keys for a while. A full set forgets its earlier keys.
func (r *recent[K]) add(while time.Duration, keys ...K) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.until == nil || len(r.until)+len(keys) > maxMissed {
		r.until = map[K]time.Time{}
	}
	until := time.Now().Add(while)
	for _, key := range keys[:min(len(keys), maxMissed)] {
		r.until[key] = until
	}
}

func (r *recent[K]) remove(key K) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.until, key)
}

// The code below finds recent rows outside of the database, for Log.heal. So even a single server can heal them.

// searchTail offers the wanted rows that the tail has.
func (l *Log) searchTail(s *search) {
	var last *applied
	for _, p := range s.missing() {
		if a := l.tail.batchAt(p); a != nil && a != last {
			s.offer(a.marked.Rows(a.after.Position))
			last = a
		}
	}
}

// replayedLog is the Raft log, with the index of the last entry that Open has replayed.
type replayedLog struct {
	*wal.WAL
	index uint64
}

// searchRaftLog offers the wanted rows that committed commands have made. It repeats the decisions of applyToTail from the marker on,
// because a command alone does not show whether it was skipped. It stops at an entry that it cannot read. The read then reports its damage.
func (l *Log) searchRaftLog(ctx context.Context, s *search) {
	w := l.replayed.Load()
	if w == nil || len(s.wanted) == 0 {
		return
	}
	snap, err := w.Snapshot()
	if err != nil {
		return
	}
	end, hash, err := decodeMarkerData(snap.GetData())
	if err != nil {
		return
	}
	positions, committed := s.missing(), max(w.index, l.Applied())
	for next := snap.GetMetadata().GetIndex() + 1; next <= committed && end.Position < slices.Max(positions) && ctx.Err() == nil; {
		entries, err := w.Entries(next, committed+1, flushBytes)
		if err != nil {
			return
		}
		next += uint64(len(entries))
		for _, e := range entries {
			if e.GetType() != raftpb.EntryNormal || len(e.Data) == 0 {
				continue
			}
			c, err := decodeCommand(e.Data)
			if err != nil {
				return
			}
			if c.after != end {
				continue
			}
			end = c.end()
			hash = chain(hash, e.Data)
			if i, _ := slices.BinarySearch(positions, c.after.Position+1); i < len(positions) && positions[i] <= end.Position {
				m := sqlite.Marked{Batch: c.batch, Mark: encodeMark(entryID{e.GetIndex(), e.GetTerm()}, hash)}
				s.offer(m.Rows(c.after.Position))
			}
		}
	}
}
