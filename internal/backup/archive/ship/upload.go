package ship

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// standby is how often a server that is not in charge looks whether it is.
	standby = 500 * time.Millisecond
	// maxBackoff limits the wait after failures, in intervals.
	maxBackoff = 6
	// resends is how often a log object is sent again before the place is listed.
	resends = 3
	// damagedBaseWait spaces the attempts at a first base that meets a damaged value. Each of them uploads the store up to that value.
	damagedBaseWait = 20
	// maxBookkeeping is how many of the server's own entries may wait for a client's next change.
	maxBookkeeping = 100_000
)

var errCorrupt = errors.New("this server has a CORRUPT alarm, so its data is not uploaded")

// uploader sends the log to the place.
type uploader struct {
	*Shipper
	packer   *archive.Packer // made at the first upload
	reminder logging.Reminder
	failures int                // in a row
	wasted   time.Duration      // how long the last step took, if it ended at a damaged value
	stepped  time.Time          // when the last step ended
	begun    archive.TimelineID // a timeline that lacks its base
	readable drivers.End        // an end of the backup that the log still continued at a failure
	reported bool               // whether the present break of the chain was reported
	resumed  bool               // since the last successful step
	warned   bool               // of other stores in the place
	// unsent is the log object whose upload has failed. It is sent again as it is, because the place may have stored it.
	unsent *packed
	// waiting is the part of the log that dueEarly has measured.
	waiting stretch
	// shortened has the IDs of the leases that a restore would give less than their TTL.
	shortened []int64
}

// packed is a log object with its content. logged is the size of its entries.
type packed struct {
	*archive.Object
	data   []byte
	logged int
	noted  archive.LineageAt // see cursor
}

// run uploads until stop is closed, and then once more. It returns the error of that last upload.
func (u *uploader) run(ctx context.Context, stop <-chan struct{}) error {
	backoff := wait.Backoff{First: u.opts.Interval, Max: maxBackoff * u.opts.Interval}
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		var reply chan *moment
		var flush request
		select {
		case <-stop:
			return u.finish(ctx)
		case reply = <-u.wanted:
		case flush = <-u.flushes:
		case <-timer.C:
		case <-u.holding:
			if !u.dueEarly(ctx) {
				continue
			}
		}
		began, pause := time.Now(), min(standby, u.opts.Interval)
		var m *moment
		if u.source.InCharge() {
			u.Led()
			m = u.try(ctx, reply != nil)
			if u.failures > 0 || u.current().cursor != nil { // otherwise the charge is still to be taken
				pause = max(u.opts.Interval, backoff.Pause(u.failures))
			}
		} else {
			u.readable = drivers.End{}
			u.update(func(st *state) { st.cursor, st.failure = nil, nil })
			u.endReports()
		}
		if reply != nil {
			reply <- m
		}
		if flush.done != nil {
			flush.done <- u.Failure()
		}
		if u.failures > 0 {
			pause = max(min(pause, time.Minute), u.wasted*damagedBaseWait)
		}
		timer.Reset(pause - time.Since(began))
	}
}

// finish uploads the rest. Every server does that, because the others may be stopping too.
func (u *uploader) finish(ctx context.Context) error {
	_, err := u.step(ctx, true, false)
	if err == nil || errors.Is(err, errNotOurs) {
		return nil
	}
	u.logger.Error("this server stops without having uploaded its last changes to the continuous backup", "error", err)
	return err
}

// try makes a step, and reports its failure.
func (u *uploader) try(ctx context.Context, forBase bool) *moment {
	began := time.Now()
	m, err := u.step(ctx, false, forBase)
	u.wasted = 0
	if errors.Is(err, drivers.ErrCorrupt) {
		u.wasted = time.Since(began)
	}
	u.update(func(st *state) { st.failure, st.overruled = err, st.overruled && err != nil })
	if err == nil {
		if u.failures > 0 {
			u.logger.Info("the continuous backup works again")
		}
		u.failures, u.readable, u.reported = 0, drivers.End{}, false
		u.reminder.Over()
		if u.resumed {
			u.resumed = false
			u.publish(nil)
		}
		return m
	}
	// A failed upload is sent again a few times. After any other failure, the end of the backup is in doubt.
	if u.unsent == nil || u.failures >= resends {
		u.update(func(st *state) { st.cursor = nil })
	}
	if ctx.Err() == nil && u.source.InCharge() {
		u.failures++
		u.failed(&u.reminder, "the continuous backup failed, and will be tried again", err)
		u.noticeGap(ctx)
	}
	return nil
}

// step uploads what the backup lacks. With forBase it uploads even mere bookkeeping, and keeps the log for a base of the result.
func (u *uploader) step(ctx context.Context, last, forBase bool) (*moment, error) {
	if u.source.Corrupt(u.source.Store.Index()) {
		return nil, errCorrupt
	}
	c := u.current().cursor
	paused := u.pausedSince(u.stepped)
	defer func() { u.stepped = time.Now() }() // a slow place makes no pause
	stopWatching := u.watchCharge()
	defer stopWatching()
	if c == nil || paused {
		u.unsent = nil
		u.resumed = true
		var err error
		if c, err = u.resume(ctx, last); err != nil {
			return nil, err
		}
	}
	m := u.now()
	m.cursor = *c
	data, behind := fingerprintOf(m.index), m.index.End.Position-c.end.Position
	if behind < 0 { // only a follower that stops
		return nil, errNotOurs
	}
	var noteLost bool
	u.update(func(st *state) { noteLost, st.noteLost = st.noteLost, false })
	if noteLost {
		m.noted = archive.LineageAt{}
	}
	// Each upload costs money, so the server's own entries wait unless something needs them.
	clientsWrote := data != c.data
	if clientsWrote || forBase || noteLost || behind > maxBookkeeping || u.renewed(m.index, c.end) {
		for m.end != m.index.End {
			if err := u.upload(ctx, m); err != nil {
				return nil, err
			}
		}
	}
	if noteLost { // an idle store has uploaded no object, and so no note
		if err := u.putLineageNote(ctx, m); err != nil {
			return nil, err
		}
	}
	m.data = data
	if m.end == m.index.End {
		u.noteShortened(m.index)
	}
	u.update(func(st *state) {
		if st.cursor != nil { // the keeper may have dropped the cursor during the upload
			st.cursor = new(m.cursor)
			st.provenAt, st.hidden = m.at, m.hidden
		}
		st.covered = m.index.End.Position
		st.safeAt = m.at
		if forBase {
			st.laterBase = pin{m.end.Position, m.at}
		}
	})
	return m, nil
}

// pausedSince reports whether another server may have been in charge since then, and may have merged across the cursor.
func (u *uploader) pausedSince(then time.Time) bool {
	return time.Since(then) > u.opts.Interval+u.round
}

// watchCharge looks out for a pause or a loss of the charge while a step waits for the place. If there was one, stop drops the cursor.
func (u *uploader) watchCharge() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	looked, lost := time.Now(), false
	var watching sync.WaitGroup
	watching.Go(func() {
		for !lost && wait.Sleep(ctx, standby) {
			lost = !u.source.InCharge() || u.pausedSince(looked)
			looked = time.Now()
		}
	})
	return func() {
		cancel()
		watching.Wait()
		if lost || u.pausedSince(looked) {
			u.update(func(st *state) { st.cursor = nil })
		}
	}
}

// noteShortened is called with the index at the end of the backup.
func (u *uploader) noteShortened(ix *mvcc.Index) {
	u.shortened = u.shortened[:0]
	for l := range ix.Leases() {
		if l.Remaining > 0 {
			u.shortened = append(u.shortened, l.ID)
		}
	}
}

// renewed reports whether a restore would end a lease too early, because a client has renewed it after the end of the backup.
func (u *uploader) renewed(ix *mvcc.Index, end drivers.End) bool {
	return slices.ContainsFunc(u.shortened, func(id int64) bool {
		l := ix.Lease(id)
		return l != nil && l.Renewal() > end.Position
	})
}

// errStopReading ends a read of the log.
var errStopReading = errors.New("enough of the log was read")

// upload sends one object, and moves m's cursor towards m's index.
func (u *uploader) upload(ctx context.Context, m *moment) error {
	if u.unsent == nil {
		o, err := u.pack(ctx, m)
		if err == nil && o.To == m.index.End {
			err = u.putLineageNote(ctx, m)
		}
		if err != nil {
			return err
		}
		o.noted, u.unsent = m.noted, o
	}
	o := u.unsent
	if err := u.put(ctx, o.Object, o.data); err != nil {
		return err
	}
	u.unsent = nil
	m.end, m.rev, m.data, m.noted = o.To, o.ToRev, fingerprint{}, o.noted
	u.update(func(st *state) {
		st.kept = o.To
		st.logged += int64(o.logged)
		if st.cursor != nil {
			st.cursor = new(m.cursor)
		}
	})
	return nil
}

// pack makes the log object that follows m's cursor.
func (u *uploader) pack(ctx context.Context, m *moment) (*packed, error) {
	if u.packer == nil {
		u.packer = archive.NewPacker(u.opts.Recipients)
	}
	u.packer.Begin(m.end, m.rev)
	var pieces []*archive.Piece
	end, size, logged := m.end, int64(0), 0
	for end != m.index.End && size < u.tuning.objectBytes {
		if end.Position >= m.index.End.Position {
			return nil, fmt.Errorf("the log has replaced position %d: %w", m.index.End.Position, drivers.ErrDiverged)
		}
		err := u.source.Log.Follow(ctx, end, func(b *drivers.Batch) error {
			if err := u.packer.Add(b); err != nil {
				return err
			}
			end = drivers.End{Position: end.Position + int64(len(b.Entries)), Batch: b.ID}
			if end.Position >= m.index.End.Position || int64(u.packer.Bytes()) >= u.tuning.pieceBytes {
				return errStopReading
			}
			return nil
		})
		// Upload the batches before a damaged one. The next attempt then finds that the log continues no span, and takes a base.
		intactBeforeDamage := errors.Is(err, drivers.ErrCorrupt) && end != m.end
		if !errors.Is(err, errStopReading) && !intactBeforeDamage {
			return nil, fmt.Errorf("read the log: %w", err)
		}
		if u.packer.Empty() {
			break
		}
		var seen int64
		if end == m.index.End {
			seen = m.wall.UnixMilli()
		}
		logged += u.packer.Bytes()
		p, err := u.packer.Pack(seen)
		if err != nil {
			return nil, err
		}
		pieces, size = append(pieces, p), size+p.Size()
	}
	o := archive.NewLog(m.store, m.timeline, 0, pieces)
	return &packed{Object: o, data: archive.Encode(o, pieces), logged: logged}, nil
}

// fingerprint changes with everything that clients can change. It ignores members, and the remaining time of leases.
type fingerprint struct {
	rev, compact, authRev int64
	auth                  bool
	others                uint64
}

var seed = maphash.MakeSeed()

func fingerprintOf(ix *mvcc.Index) fingerprint {
	f := fingerprint{rev: ix.Rev, compact: ix.Compact, authRev: ix.AuthRev, auth: ix.AuthEnabled()}
	for l := range ix.Leases() {
		f.others += maphash.Comparable(seed, [2]int64{l.ID, l.TTL})
	}
	for _, a := range ix.Alarms() {
		f.others += maphash.Comparable(seed, a)
	}
	for _, q := range ix.Quotas() {
		f.others += maphash.Comparable(seed, q)
	}
	return f
}

// earlyBytes is the least size of an early upload. Each upload costs money, so frequent compactions alone must not cause any.
const earlyBytes = 512 << 10

// stretch is a part of the log, with the size of its entries.
type stretch struct {
	from, to drivers.End
	bytes    int
}

// dueEarly reports whether to upload before the interval ends, because the backup lacks at least earlyBytes.
//
// Once a compaction has passed the end of the backup, the store keeps entries only for the next upload. If those filled the quota, the
// store would give them up, and a healthy backup would get a gap. A place that fails keeps its pause.
func (u *uploader) dueEarly(ctx context.Context) bool {
	c := u.current().cursor
	if c == nil || u.failures > 0 {
		return false
	}
	w := &u.waiting
	if w.from != c.end {
		*w = stretch{from: c.end, to: c.end}
	}
	end := u.source.Store.Index().End.Position
	if w.to.Position >= end {
		return false
	}
	err := u.source.Log.Follow(ctx, w.to, func(b *drivers.Batch) error {
		for _, e := range b.Entries {
			w.bytes += len(e.Meta) + len(e.Value)
		}
		w.to = drivers.End{Position: w.to.Position + int64(len(b.Entries)), Batch: b.ID}
		if w.to.Position >= end || w.bytes >= earlyBytes {
			return errStopReading
		}
		return nil
	})
	return errors.Is(err, errStopReading) && w.bytes >= earlyBytes // the next upload reports a log that cannot be read
}

// putLineageNote stores the store's lineage, unless the last note already explains the end of m's index. An end after an ordinary write
// needs no note. Readers learn from these notes which writes a timeline has.
//
// The caller uploads the object that leads to that end afterwards. In the other order, a crash in between would leave a timeline whose
// lineage is unknown or out of date.
func (s *Shipper) putLineageNote(ctx context.Context, m *moment) error {
	now := archive.LineageAt{Lineage: m.index.Lineage(), Revision: m.index.Rev}
	if now.Lineage == nil || m.index.End.Position == 0 {
		return nil
	}
	if implied := m.noted.At(now.Revision); bytes.Equal(implied.Encode(), now.Lineage.Encode()) {
		return nil
	}
	o, data := now.Encode(m.store, m.timeline, m.index.End)
	err := s.opts.Place.PutObject(ctx, o.Name(), data)
	s.update(func(st *state) { st.refused = err != nil })
	if err == nil {
		m.noted = now
	}
	return err
}

// outdatedLineageNotes returns the notes that stand for no end any more. A loose end may become a branch, which needs its own.
func outdatedLineageNotes(t *archive.Timeline) []*archive.Object {
	used := t.LineageNote()
	if used == nil || len(t.LooseEnds()) > 0 {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(t.Notes), func(o *archive.Object) bool {
		return o.Reason != archive.LineageNoted || o.To.Position >= used.To.Position
	})
}

// noteClones stores the note Cloned in each timeline whose lineage is wrong.
//
// A process that is cloned with its memory goes on in the same generation. The lineage then says that this store has the clone's writes,
// and their timeline could expire. The log disproves that only until the position is scrubbed, so the note keeps the proof.
func (s *Shipper) noteClones(ctx context.Context, store *archive.StoreBackup, ix *mvcc.Index) error {
	l := ix.Lineage()
	for _, t := range store.Timelines {
		if !standingOf(t, ix).Proven() {
			continue
		}
		ends := t.Ends()
		i := slices.IndexFunc(ends, func(end drivers.End) bool { return l.Wrote(end.Batch) })
		if i < 0 || !errors.Is(s.logContinues(ctx, ends[i], ix), drivers.ErrDiverged) {
			continue
		}
		if err := s.note(ctx, t, store.NewNote(t, archive.Cloned)); err != nil {
			return err
		}
		t.Lineage = nil
	}
	return nil
}

// relativeIn returns the store of the place that has a timeline of the same lineage, or 0.
func relativeIn(catalog *archive.Catalog, l *lineage.Lineage) archive.StoreID {
	for _, store := range catalog.Stores {
		if slices.ContainsFunc(store.Timelines, func(t *archive.Timeline) bool { return l.Related(t.Lineage.Point()) }) {
			return store.ID
		}
	}
	return 0
}
