package sqlite

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"math"
	"os"
	"sync/atomic"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
)

// errCheckInterrupted is the error of an SQLite integrity check that was cancelled because it would block commits.
var errCheckInterrupted = errors.New("the pages of a running log could not be checked, because too much was written meanwhile: stop the server and check again")

// Check implements drivers.Checker. It checks the rows range by range, but not their values: a scan does that. It then runs SQLite's
// integrity check of the pages. That check reads one snapshot, so it blocks saving to disk. An urgent save therefore interrupts it, and Check returns an error, not a finding.
// A save is urgent if it is caused by a call of Save, by a write to a log that is not Lazy, or by too many unsaved changes.
func (l *Log) Check(ctx context.Context, report func(finding string)) error {
	// Call report only after each read transaction has ended. An open transaction blocks saving, so a slow callback would delay it.
	var findings []string
	collect := func(finding string) { findings = append(findings, finding) }
	flush := func() {
		for _, finding := range findings {
			report(finding)
		}
		findings = nil
	}
	defer flush()
	c := rowCheck{report: collect, after: math.MinInt64}
	for ; !c.done; flush() {
		switch err := l.read(ctx, c.slice); {
		case errors.Is(err, drivers.ErrCorrupt):
			if d, ok := errors.AsType[asDamage](err); ok {
				err = d.cause // the advice is to run this check
			}
			collect(fmt.Sprintf("the rows after position %d cannot be read: %v", c.after, err))
			c.done = true
		case err != nil:
			return fmt.Errorf("check: %w", err)
		}
	}
	if err := l.checkPages(ctx, collect); err != nil {
		return fmt.Errorf("check: %w", l.explain(err))
	}
	return nil
}

// rowCheck holds the state of a check of all rows, in position order.
type rowCheck struct {
	report func(string)
	state  // only the head is set, as the current transaction sees it
	// The field "after" is the position of the last row checked, initially math.MinInt64. The field "open" is set if the batch
	// continues after this row.
	after int64
	open  bool
	last  drivers.BatchID
	rows  int
	done  bool
}

// slice checks the next rows and the scrub mark in one read transaction.
func (c *rowCheck) slice(r *reader) error {
	if err := r.begin.run(); err != nil {
		return err
	}
	err := c.sliceLocked(r)
	if r.conn.c.AutoCommit() {
		return err
	}
	return errors.Join(err, r.rollback.run())
}

func (c *rowCheck) sliceLocked(r *reader) (err error) {
	if c.head, err = readHead(r.conn, c.ledger); err != nil {
		return err
	}
	c.rows = 0
	err = r.scan.query(c.add, c.after, int64(math.MaxInt64))
	if err != nil || c.rows >= sliceRows {
		return err
	}
	c.done = true
	if c.open {
		c.report(fmt.Sprintf("the log's last row, at position %d, does not end a batch", c.after))
	}
	switch end := max(c.after, 0); {
	case c.scrubbed > 0 && c.scrubbed >= end:
		c.report(fmt.Sprintf("the log is scrubbed up to %d, but ends at %d", c.scrubbed, end))
	case c.reached > end:
		c.report(fmt.Sprintf("positions %d to %d are missing at the end", end+1, c.reached))
	}
	return nil
}

func (c *rowCheck) add(columns []driver.Value) error {
	row, ok := rowOf(columns, c.unchecked)
	position := row.Position
	switch next := c.next(max(c.after, 0)); {
	case position < 1:
		c.report(fmt.Sprintf("there is a row at position %d", position))
	case position <= c.after:
		c.report(fmt.Sprintf("the row at position %d follows that at %d", position, c.after))
	case position > next && next <= c.scrubbed:
		c.report(fmt.Sprintf("the row at position %d is missing, but was not scrubbed; the next row is at %d", next, position))
	case position > next:
		c.report(fmt.Sprintf("positions %d to %d are missing, but the log is scrubbed only up to %d", next, position-1, c.scrubbed))
	case !c.allows(position):
		c.report(fmt.Sprintf("the row at position %d was scrubbed, but is still there", position))
	}
	switch kind := asInt(columns[1]); {
	case kind < 0 || kind > 255:
		c.report(fmt.Sprintf("the row at position %d has kind %d", position, kind))
	case len(row.Meta) == 0:
		c.report(fmt.Sprintf("the row at position %d has no meta", position))
	case !new(Row).setBatchColumn(columns[3]):
		c.report(fmt.Sprintf("the row at position %d has no valid checksums, batch ID, time and server", position))
	case !ok:
		c.report(fmt.Sprintf("the row at position %d is not what was written", position))
	case row.Closing != nil:
		id := closingOf(row.Closing).id
		if id == c.last {
			c.report(fmt.Sprintf("the batch that ends at position %d has the same ID as the one before", position))
		}
		c.last = id
	}
	c.open, c.after = ok && row.Closing == nil, max(c.after, position)
	if c.rows++; c.rows >= sliceRows {
		return errStop
	}
	return nil
}

// checkPages runs SQLite's check on a separate connection, so that no reads are blocked. Only one check runs at a time.
func (l *Log) checkPages(ctx context.Context, report func(string)) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if err := l.lockWriterAfterCheck(ctx); err != nil {
		return err
	}
	l.checking <- struct{}{}
	l.unlockWriter()
	defer func() { <-l.checking }()
	// A running check would block an urgent save or Log.Close, so let either of them cancel the check.
	done := make(chan struct{})
	defer close(done)
	go func() {
		select {
		case <-l.closed:
			cancel(drivers.ErrClosed)
		case <-l.interruptCheck:
			cancel(errCheckInterrupted)
		case <-done:
		}
	}()
	c, err := connect(l.readerOptions())
	if err != nil {
		return classify(err)
	}
	err = integrityCheck(ctx, c, report)
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return errors.Join(err, c.close())
}

// lockWriterAfterCheck acquires Log.token at a moment when no page check runs. A check needs the token to start. So none runs until
// the caller unlocks.
func (l *Log) lockWriterAfterCheck(ctx context.Context) error {
	for {
		if err := l.acquire(ctx, l.token); err != nil {
			return err
		}
		if len(l.checking) == 0 {
			return nil
		}
		l.unlockWriter()
		if err := l.acquire(ctx, l.checking); err != nil {
			return err
		}
		<-l.checking
	}
}

// readerOptions returns the options for a connection that only reads.
func (l *Log) readerOptions() connOptions {
	o := connOptions{path: l.opts.Path, cache: l.opts.ReaderCache, queryOnly: true, vfs: l.memvfs, wal: l.wal}
	if l.opts.ReadOnly {
		o.readOnly, o.immutable = true, l.immutable
	}
	return o
}

func integrityCheck(ctx context.Context, c *conn, report func(string)) error {
	s, err := c.prepare("PRAGMA integrity_check", 1)
	if err != nil {
		return classify(err)
	}
	rows, err := s.s.QueryContext(ctx, nil)
	if err != nil {
		return reportCorrupt(err, report)
	}
	for {
		err := rows.Next(s.row)
		switch {
		case errors.Is(err, io.EOF):
			return rows.Close()
		case err != nil:
			// Ignore the result of Close, which repeats err.
			_ = rows.Close()
			return reportCorrupt(err, report)
		}
		if text := fmt.Sprint(s.row[0]); text != "ok" {
			report(text)
		}
	}
}

// reportCorrupt reports corruption as a finding, and returns any other error.
func reportCorrupt(err error, report func(string)) error {
	if err = classify(err); !errors.Is(err, drivers.ErrCorrupt) {
		return err
	}
	report(fmt.Sprintf("the pages cannot be checked to the end: %v", err))
	return nil
}

// The code below notices what other programs do to the open database. Only a save writes the file, so between two saves the file
// keeps its fingerprint. A new modification time alone proves nothing, and makes Verify read the rows.

// fingerprint is what can be learned of the file at a fixed cost.
type fingerprint struct {
	fs.FileInfo
	ends       uint32 // the checksum of the first page and the trailer
	ownJournal bool   // the last save has kept its journal
}

// verifier is the state of Log.Verify.
type verifier struct {
	opened fs.FileInfo // identifies the file
	// fingerprint is nil during a save, and after a failed one.
	fingerprint atomic.Pointer[fingerprint]
	// touched is set if another program may have written the file since the last check of the rows began.
	touched atomic.Bool

	turn chan struct{} // a semaphore, which guards rows
	rows *rowCheck     // the unfinished check, or nil
}

func (s *saver) readFingerprint() (*fingerprint, error) {
	file := s.log.file
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	ends := make([]byte, s.pageSize+trailerBytes)
	for at, part := range map[int64][]byte{0: ends[:s.pageSize], max(info.Size()-trailerBytes, s.pageSize): ends[s.pageSize:]} {
		if _, err := file.ReadAt(part, at); err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}
	}
	return &fingerprint{FileInfo: info, ends: crc32.ChecksumIEEE(ends)}, nil
}

// dropFingerprint is called before a save, which would hide the traces of another program.
func (s *saver) dropFingerprint() {
	was := s.verifier.fingerprint.Swap(nil)
	if now, err := s.log.file.Stat(); err == nil && was != nil && !now.ModTime().Equal(was.ModTime()) {
		s.verifier.touched.Store(true)
	}
}

// takeFingerprint is called while the file is as this log has left it.
func (s *saver) takeFingerprint() {
	if now, err := s.readFingerprint(); err == nil {
		now.ownJournal = s.journal.file != nil
		s.verifier.fingerprint.Store(now)
	}
}

// Verify returns an error unless an Open of path would find what this log has saved. It writes nothing, and waits for no save.
// It reads one page, unless another program has touched the file. It then reads all rows. If ctx ends first, the next call continues.
func (l *Log) Verify(ctx context.Context, path string) error {
	if l.saver == nil {
		return drivers.ErrReadOnly
	}
	v := &l.saver.verifier
	if err := cmp.Or(datadir.LeadsTo(path, v.opened), datadir.LeadsTo(l.opts.Path, v.opened)); err != nil {
		return err
	}
	if err := l.acquire(ctx, v.turn); err != nil {
		return err
	}
	defer func() { <-v.turn }()
	if was := v.fingerprint.Load(); was != nil {
		if err := l.compareFingerprint(was); err != nil && v.fingerprint.Load() == was { // otherwise a save has begun meanwhile
			return err
		}
	}
	return cmp.Or(l.verifyRows(ctx), datadir.MayChange(l.opts.Path))
}

func (l *Log) compareFingerprint(was *fingerprint) error {
	path, v := l.opts.Path, &l.saver.verifier
	now, err := l.saver.readFingerprint()
	switch {
	case err != nil:
		return err
	case now.Size() < was.Size():
		return &datadir.AlteredError{Path: path, How: "was truncated"}
	case now.Size() > was.Size(), now.ends != was.ends:
		return &datadir.AlteredError{Path: path, How: "was overwritten"}
	}
	if wal, err := os.Stat(path + "-wal"); err == nil && wal.Size() > 0 {
		return &datadir.StrayError{Path: path + "-wal"}
	}
	if journal, err := os.Stat(path + "-journal"); err == nil && journal.Size() > 0 && !was.ownJournal {
		return &datadir.StrayError{Path: path + "-journal"}
	}
	now.ownJournal = was.ownJournal
	if !now.ModTime().Equal(was.ModTime()) && v.fingerprint.CompareAndSwap(was, now) {
		v.touched.Store(true)
	}
	return nil
}

// verifyRows continues the check of a touched file. It does not get past damage, so each call finds that again until it is healed.
func (l *Log) verifyRows(ctx context.Context) error {
	v := &l.saver.verifier
	if v.touched.Swap(false) {
		v.rows = &rowCheck{after: math.MinInt64}
	}
	for v.rows != nil && !v.rows.done {
		next, found := *v.rows, false
		next.report = func(string) { found = true }
		err := l.read(ctx, func(r *reader) error {
			// Cached pages would hide the damage.
			l.wal.DropReadAhead()
			if err := r.conn.exec("PRAGMA shrink_memory"); err != nil {
				return err
			}
			return next.slice(r)
		})
		if found || errors.Is(err, drivers.ErrCorrupt) && l.ReadFailure() == nil {
			return &datadir.AlteredError{Path: l.opts.Path, How: "was overwritten"}
		}
		if err != nil {
			return err
		}
		v.rows = &next
	}
	v.rows = nil
	return nil
}
