// Package memory is a log in memory. It keeps the contract of package drivers, except for durability.
//
// A server uses a [Datastore]. The other types are for tests, which can inject faults with [Log.Inject], and damage entries
// with [Database.Damage].
//
// A [Database] acts as a database server, and each [Log] as one server's connection to it. Two logs on one database compete like two
// servers on one Postgres. To simulate a restart, close a log and open another one.
//
// Every read returns copies.
package memory

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
)

// Database holds a log. A Database's methods may be called from any number of goroutines.
type Database struct {
	mu sync.Mutex
	// records is sorted by position. The last record is never scrubbed (rule DR5).
	records []record
	gone    int   // how many scrubbed records Database.free has emptied but not yet removed
	bytes   int64 // the total size of the records that Database.free has not emptied
	// If undoable is set, scrubbed records keep their content, so that Unscrub can restore them.
	undoable bool
	scrubbed int64
	// scrubs is the undo history for Unscrub.
	scrubs []scrub
	epoch  uint64
	// moved is closed and replaced whenever the log grows or is scrubbed.
	moved chan struct{}
	// turns is a semaphore for the sole right to append. Log.Append and Log.Hold acquire it. Acquire the semaphore before mu.
	turns   chan struct{}
	servers []present
}

type record struct {
	position    int64
	gone        bool // scrubbed
	kind        uint8
	meta, value []byte
	damage      Damage
	// last is set on the last entry of each batch.
	last *closing
}

// scrub records what one call of Log.Scrub changed, so that Unscrub can undo the call.
type scrub struct {
	gone     []int64
	scrubbed int64 // the previous scrub mark
	end      drivers.End
}

type closing struct {
	id     drivers.BatchID
	time   time.Time
	server uint64
}

// NewDatabase returns an empty log for tests. It never frees memory, so that scrubs can be undone.
func NewDatabase() *Database {
	return &Database{undoable: true, moved: make(chan struct{}), turns: make(chan struct{}, 1)}
}

// Open makes a connection to the database.
func (s *Database) Open() *Log {
	return &Log{db: s, closed: make(chan struct{})}
}

// AppendForeign simulates an append by another server, and returns the new end.
func (s *Database) AppendForeign(batch *drivers.Batch) (drivers.End, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.appendLocked(s.endLocked(), batch); err != nil {
		return drivers.End{}, err
	}
	return s.endLocked(), nil
}

// Bounds returns the log's end and its scrub mark.
func (s *Database) Bounds() drivers.Bounds {
	s.mu.Lock()
	defer s.mu.Unlock()
	return drivers.Bounds{End: s.endLocked(), Scrubbed: s.scrubbed}
}

// Rewind removes all entries after position, to simulate a failover that loses the last commits. The position must end a batch, or be 0.
func (s *Database) Rewind(position int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if position > s.endLocked().Position || position < s.scrubbed {
		return fmt.Errorf("rewind to %d: the log ends at %d and is scrubbed up to %d", position, s.endLocked().Position, s.scrubbed)
	}
	if r := s.at(position); position > 0 && (r == nil || r.last == nil) {
		return fmt.Errorf("rewind to %d: no batch ends there", position)
	}
	s.records = s.records[:s.indexAfter(position)]
	s.epoch++
	s.wakeLocked()
	return nil
}

// Scrubs returns the number of scrubs since the last append. A simulated failover can undo up to that many scrubs without losing an
// append.
func (s *Database) Scrubs() (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for n < len(s.scrubs) && s.scrubs[len(s.scrubs)-1-n].end == s.endLocked() {
		n++
	}
	return n
}

// Unscrub undoes up to n of the latest scrubs, to simulate a failover that loses them.
func (s *Database) Unscrub(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for ; n > 0 && len(s.scrubs) > 0; n-- {
		last := s.scrubs[len(s.scrubs)-1]
		for _, p := range last.gone {
			s.records[s.indexAfter(p-1)].gone = false
		}
		s.scrubbed = last.scrubbed
		s.scrubs = s.scrubs[:len(s.scrubs)-1]
	}
	s.epoch++
	s.wakeLocked()
}

func (s *Database) endLocked() drivers.End {
	n := len(s.records)
	if n == 0 {
		return drivers.End{}
	}
	return drivers.End{Position: s.records[n-1].position, Batch: s.records[n-1].last.id}
}

func (s *Database) appendLocked(after drivers.End, batch *drivers.Batch) error {
	if err := batch.Validate(); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	if end := s.endLocked(); end != after {
		return fmt.Errorf("append after %d: %w: it is %d", after.Position, drivers.ErrConflict, end.Position)
	}
	for i := range batch.Entries {
		e := &batch.Entries[i]
		r := record{position: after.Position + int64(i) + 1, kind: e.Kind, meta: bytes.Clone(e.Meta), value: clone(e.Value)}
		s.records = append(s.records, r)
		s.bytes += r.size()
	}
	s.records[len(s.records)-1].last = &closing{
		id:     batch.ID,
		time:   batch.Time.Truncate(time.Millisecond),
		server: batch.Server,
	}
	s.wakeLocked()
	return nil
}

func (s *Database) wakeLocked() {
	close(s.moved)
	s.moved = make(chan struct{})
}

// checkLocked returns an error if Follow cannot resume after the given end.
func (s *Database) checkLocked(after drivers.End) error {
	switch {
	case after.Position < s.scrubbed:
		return fmt.Errorf("follow after %d: %w up to %d", after.Position, drivers.ErrScrubbed, s.scrubbed)
	case after == drivers.End{}:
		return nil
	case after.Position < 1 || after.Position > s.endLocked().Position:
		return fmt.Errorf("follow after %d: %w: it ends at %d", after.Position, drivers.ErrDiverged, s.endLocked().Position)
	}
	r := s.at(after.Position)
	switch {
	case r == nil:
		// The entry at the scrub mark is gone, so its batch ID cannot be compared.
		return fmt.Errorf("follow after %d: %w up to it", after.Position, drivers.ErrScrubbed)
	case r.last == nil || r.last.id != after.Batch:
		return fmt.Errorf("follow after %d: %w", after.Position, drivers.ErrDiverged)
	}
	return nil
}

// batchLocked returns the batch that begins after the position, or nil.
func (s *Database) batchLocked(after int64) (*drivers.Batch, error) {
	if after == s.endLocked().Position {
		return nil, nil
	}
	var entries []drivers.Entry
	for p := after + 1; ; p++ {
		r := s.at(p)
		e, err := r.read(drivers.ScanOptions{Values: true})
		if err != nil {
			return nil, err
		}
		entries = append(entries, e)
		if r.last != nil {
			return &drivers.Batch{ID: r.last.id, Time: r.last.time, Server: r.last.server, Entries: entries}, nil
		}
	}
}

// slice returns up to scanSlice entries in (after, opts.UpTo], and the last position that it visited.
func (s *Database) slice(after int64, opts drivers.ScanOptions) ([]drivers.Entry, int64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var entries []drivers.Entry
	for _, r := range s.records[s.indexAfter(after):] {
		if r.position > opts.UpTo || len(entries) == scanSlice {
			break
		}
		if after = r.position; !r.gone {
			e, err := r.read(opts)
			if err != nil {
				return nil, 0, err
			}
			if opts.Times && r.last != nil {
				e.Written = r.last.time.UnixMilli()
			}
			entries = append(entries, e)
		}
	}
	return entries, after, nil
}

func (s *Database) scrubLocked(positions []int64) error {
	if !slices.IsSorted(positions) {
		return fmt.Errorf("scrub: the positions do not ascend")
	}
	if len(positions) == 0 {
		return nil
	}
	if positions[0] < 1 {
		return fmt.Errorf("scrub: there is no position %d", positions[0])
	}
	highest := positions[len(positions)-1]
	if highest >= s.endLocked().Position {
		return fmt.Errorf("scrub: position %d is not below the log's last, %d", highest, s.endLocked().Position)
	}
	done := scrub{scrubbed: s.scrubbed, end: s.endLocked()}
	for _, p := range positions {
		if r := s.at(p); r != nil {
			r.gone, done.gone = true, append(done.gone, p)
		}
	}
	if s.undoable {
		s.scrubs = append(s.scrubs, done)
	} else {
		s.free(done.gone)
	}
	s.scrubbed = max(s.scrubbed, highest)
	s.wakeLocked()
	return nil
}

// free releases the memory of scrubbed records. It rebuilds s.records when more than half of the records are scrubbed.
func (s *Database) free(positions []int64) {
	for _, p := range positions {
		r := &s.records[s.indexAfter(p-1)]
		s.bytes -= r.size()
		*r = record{position: p, gone: true}
	}
	if s.gone += len(positions); 2*s.gone > len(s.records) {
		s.records, s.gone = slices.Clone(slices.DeleteFunc(s.records, func(r record) bool { return r.gone })), 0
	}
}

// indexAfter returns the index of the first record after a position.
func (s *Database) indexAfter(position int64) int {
	return sort.Search(len(s.records), func(i int) bool { return s.records[i].position > position })
}

// at returns the record at a position, or nil.
func (s *Database) at(position int64) *record {
	if i := s.indexAfter(position - 1); i < len(s.records) && s.records[i].position == position && !s.records[i].gone {
		return &s.records[i]
	}
	return nil
}

// recordOverhead is the approximate memory of a record without its meta and value.
const recordOverhead = 128

func (r *record) size() int64 { return int64(len(r.meta) + len(r.value) + recordOverhead) }

func (r *record) entry(withValue bool) drivers.Entry {
	e := drivers.Entry{Position: r.position, Kind: r.kind, Meta: bytes.Clone(r.meta)}
	if withValue {
		e.Value = clone(r.value)
	}
	return e
}

// clone returns a copy of b that is never nil.
func clone(b []byte) []byte {
	return append(make([]byte, 0, len(b)), b...)
}

// Damage says which part of an entry is damaged.
type Damage uint8

// The states of an entry. Reads treat a damaged entry as rule DR7 demands.
const (
	Sound Damage = iota
	BadValue
	BadMeta
)

// advice stands for the text with which a real driver names its file and the remedy.
const advice = "The log is in memory, and a test has damaged it"

// Damage sets the state of the entry at a position. It panics if there is no such entry.
func (s *Database) Damage(position int64, d Damage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.at(position).damage = d
}

// read returns the record as a scan with these options does.
func (r *record) read(opts drivers.ScanOptions) (drivers.Entry, error) {
	switch {
	case r.damage == BadMeta:
		return drivers.Entry{}, r.corrupt()
	case r.damage == Sound || !opts.Values:
		return r.entry(opts.Values), nil
	case !opts.Damaged:
		return drivers.Entry{}, &drivers.DamagedValues{Positions: []int64{r.position}, Advice: advice}
	}
	e := r.entry(false)
	e.Damaged = true
	return e, nil
}

func (r *record) corrupt() error {
	return fmt.Errorf("%w: the entry at position %d is not what was written. %s", drivers.ErrCorrupt, r.position, advice)
}

// LoadDamaged implements drivers.DamageLoader.
func (l *Log) LoadDamaged(ctx context.Context, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	return l.load(ctx, drivers.ScanOptions{Values: true, Damaged: true}, fn)
}

// Datastore is an in-memory log for a single server. It frees the memory of scrubbed entries at once.
type Datastore struct {
	drivers.Log // embedded as an interface, to hide the methods of drivers.Shared
	log         *Log
}

// NewDatastore returns an empty log.
func NewDatastore() *Datastore {
	s := NewDatabase()
	s.undoable = false
	log := s.Open()
	return &Datastore{log, log}
}

// Size implements drivers.Sizer. It estimates how much memory the entries use.
func (d *Datastore) Size(ctx context.Context) (total, inUse int64, err error) {
	s := d.log.db
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.bytes, s.bytes, d.log.usable(ctx)
}

// Defragment implements drivers.Defragmenter. It has no work to do, because Scrub frees memory at once.
func (d *Datastore) Defragment(ctx context.Context) error { return d.log.usable(ctx) }

// Announce works like drivers.Shared.Announce.
func (d *Datastore) Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	return d.log.Announce(ctx, self)
}

// Run waits until ctx ends. There is no background work.
func (d *Datastore) Run(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// Close makes all further calls fail.
func (d *Datastore) Close() error { return d.log.Close() }
