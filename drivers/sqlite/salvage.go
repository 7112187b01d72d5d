package sqlite

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
)

// Salvage reads what remains of the log at path, however damaged it is. It changes nothing, and is meant for keelson repair. Until the
// result is closed, no server can open the file.
//
// The content of a position never changes. So a row that matches its checksums is right wherever it lies, even on a free page. Only
// the ledger can tell whether such a row was scrubbed. A row without checksums is taken only from its place in the table.
func Salvage(ctx context.Context, path string) (*damage.SalvagedDatabase, error) {
	db := &damage.SalvagedDatabase{Ends: map[int64]damage.MarkedEnd{}, Close: func() error { return nil }}
	f, err := lockFile(path, true)
	if errors.Is(err, fs.ErrNotExist) {
		db.Faults = []string{"the file is missing"}
		db.VersionLost = true
		return db, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	s := &salvaging{pageFile: pageFile{file: f, restored: map[uint32]int64{}}, db: db, rows: map[int64]salvagedRow{}, unchecked: math.MaxInt64}
	db.Close = func() error {
		_ = s.journal.Close() // may be nil
		return f.Close()
	}
	if err := s.run(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("read %s: %w", path, err), db.Close())
	}
	return db, nil
}

// The root pages of the tables. With auto_vacuum, SQLite keeps them at the start of the file, in the order in which the tables were
// made. So Salvage does not need the stored schema, which may be damaged.
const (
	logRoot = 3 + iota
	headRoot
	ledgerRoot
)

type salvagedRow struct {
	damage.SalvagedRow
	page uint32
}

// salvaging is the state of one call of Salvage.
type salvaging struct {
	pageFile
	db   *damage.SalvagedDatabase
	rows map[int64]salvagedRow

	// hasHead is set if the head is intact, and hasDigest if it is also of a schema with a ledger.
	hasHead, hasDigest bool
	unchecked, digest  int64

	seen     map[uint32]bool // the pages of the table "log"
	suspects []uint32        // pages that may have rows to which no pointer leads
	broken   int             // the number of unreadable pages of the table
	badCells []int64         // what the unreadable cells of the table claim to be their positions
	last     int64           // the table's highest intact position
}

// tableDamaged reports whether readTable has met a page or a cell that it could not read.
func (s *salvaging) tableDamaged() bool { return s.broken+len(s.badCells) > 0 }

func (s *salvaging) run(ctx context.Context) error {
	if err := s.open(); err != nil {
		return err
	}
	s.readHead(headRoot)
	// A flipped bit in the version must not prevent a repair. It shows in an unlikely version, above a head that this Keelson can check.
	h := s.read(1)[:headerBytes]
	v := binary.BigEndian.Uint32(h[60:])
	likelyNewer := slices.Contains(nextVersions, v) || !s.hasDigest
	if isSQLite(h) && v > reservedVersion && likelyNewer {
		return fmt.Errorf("%w: %d, but this Keelson knows only %d: use the Keelson version that wrote it", drivers.ErrNewer, v, reservedVersion)
	}
	s.db.Reserved = v == reservedVersion
	s.db.VersionLost = v == 0 || v > reservedVersion
	s.readTable(ctx, logRoot)
	list := s.readList(ledgerRoot)
	if s.tableDamaged() || !s.db.EndKnown || s.lacks(list) {
		s.search(ctx, list)
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return s.finish(list)
}

// open finds the page size, and the pages of the journal.
func (s *salvaging) open() error {
	info, err := s.file.Stat()
	if err != nil {
		return err
	}
	header := make([]byte, headerBytes)
	if err := refuseUnreadable(s.file, info.Size()); err != nil {
		return err
	}
	_, _ = s.file.ReadAt(header, 0) // a short file leaves zeros
	if isBolt(header) {
		return fmt.Errorf("%w: it is a snapshot, or a database of etcd: see keelson snapshot restore", drivers.ErrForeign)
	}
	size := pageSizeOf(header)
	validSize := size >= 512 && size&(size-1) == 0
	if !validSize || !isSQLite(header) {
		size = s.guessPageSize(info.Size())
	}
	s.setSize(size, info.Size())
	u, err := readUndo(s.file.Name() + "-journal")
	if err != nil {
		return err
	}
	// A journal of another save would put older or foreign pages in place of good ones, so it is left out.
	if err := checkStamps(s.file, u); err != nil {
		s.db.Faults = append(s.db.Faults, "its header, its end and its journal are not of the same save")
		return nil
	}
	return s.readJournal()
}

// guessPageSize chooses the size with which the most pages at the start of the file begin with a row.
func (s *salvaging) guessPageSize(fileSize int64) int64 {
	best, most := int64(blockBytes), 0
	for size := int64(512); size <= maxPageSize; size *= 2 {
		s.setSize(size, fileSize)
		found := 0
		for n := uint32(2); int64(n)*s.size <= min(fileSize, 16<<20); n++ {
			page := s.read(n)
			if kind, offsets, _ := cellsOf(n, page); kind == leafPage && len(offsets) > 0 {
				if r, _, ok := s.row(page[offsets[0]:]); ok && r.metaIntact() && r.valueIntact() {
					found++
				}
			}
		}
		// A few rows may be readable with several sizes. Only the right one also finds the head.
		if s.headAtRoot() {
			found++
		}
		if found > most {
			best, most = s.size, found
		}
	}
	return best
}

// headAtRoot reports whether the head's page has one row, with the columns of a head.
func (s *salvaging) headAtRoot() bool {
	page := s.read(headRoot)
	kind, offsets, _ := cellsOf(headRoot, page)
	if kind != leafPage || len(offsets) != 1 {
		return false
	}
	r, ok := s.record(page[offsets[0]:])
	return ok && (len(r.columns) == 3 || len(r.columns) == maxColumns)
}

func (s *salvaging) readHead(root uint32) {
	rows, _ := s.records(root)
	if len(rows) == 1 {
		switch c := rows[0].columns; len(c) {
		case 3:
			// This head has no checksum. An absurd mark would make the positions overflow.
			if mark := asInt(c[1]); mark >= 0 && mark <= math.MaxInt64/2 {
				s.hasHead = true
				s.db.Scrubbed = mark
			}
		case 7:
			h := head{scrubbed: asInt(c[1]), unchecked: asInt(c[3]), reached: asInt(c[4])}
			if h.sum(asInt(c[5])) == asInt(c[6]) {
				s.hasHead, s.hasDigest = true, true
				s.digest = asInt(c[5])
				s.db.Scrubbed, s.unchecked, s.db.Reach = h.scrubbed, h.unchecked, h.reached
			}
		}
	}
	if !s.hasHead {
		s.db.Faults = append(s.db.Faults, "its head row is damaged")
	}
}

// readTable reads the rows that the table "log" leads to. The end is known only if the last thing that it meets is an intact row that
// closes a batch. Otherwise the damage may hide later rows.
func (s *salvaging) readTable(ctx context.Context, root uint32) {
	s.seen = map[uint32]bool{}
	s.db.EndKnown = true
	w := treeWalk{pageFile: &s.pageFile, seen: s.seen}
	w.broken = func(page uint32) {
		s.broken++
		s.suspects = append(s.suspects, page)
		s.db.EndKnown = false
	}
	read := s.read
	w.cell = func(page uint32, cell []byte) {
		if ctx.Err() != nil {
			return
		}
		r, _, ok := s.row(cell)
		// Only its place vouches for a row without checksums: it must ascend, and be from before the store had checksums.
		inPlace := r.Position > s.last && r.Position <= s.unchecked
		ok = ok && r.metaIntact() && (r.Checked || inPlace)
		if !ok || !r.valueIntact() {
			if repaired, is := s.repairCell(cell); is {
				row := salvaged(&repaired, func() ([]byte, error) { return repaired.Value, nil })
				row.Mended = true
				s.add(row, page)
				s.last = max(s.last, row.Position)
				s.db.EndKnown = row.Closing != nil
				return
			}
		}
		s.db.EndKnown = ok && r.Closing != nil
		if !ok {
			s.suspects = append(s.suspects, page)
			s.badCells = append(s.badCells, r.Position)
			return
		}
		s.add(salvaged(&r, s.valueAt(read, page, len(cell))), page)
		s.last = max(s.last, r.Position)
	}
	w.walk(root, 0)
	s.db.EndKnown = s.db.EndKnown && s.last >= s.db.Reach // the head may show that the log was longer
	if s.broken > 0 {
		s.db.Faults = append(s.db.Faults, fmt.Sprintf("%d of the pages of its rows cannot be read, beginning with page %d", s.broken, s.suspects[0]))
	}
}

// add keeps the best copy of a row.
func (s *salvaging) add(r damage.SalvagedRow, page uint32) {
	if old, ok := s.rows[r.Position]; !ok || old.BadValue && !r.BadValue {
		s.rows[r.Position] = salvagedRow{r, page}
	}
}

// rowList says which positions must have a row, as far as that is known.
type rowList struct {
	*integrity.Ledger
	// pages has the numbers of the ledger's intact pages. It is nil if the whole ledger is known.
	pages map[int64]bool
	// open is set if the scrub mark may be above that of the ledger.
	open bool
}

func (l rowList) knows(position int64) bool {
	if position > l.Mark() {
		return !l.open
	}
	return l.pages == nil || l.pages[position/integrity.LedgerSpan]
}

// readList reads the ledger. It rebuilds damaged pages from the table, and uses the result if the head's digest confirms it.
func (s *salvaging) readList(root uint32) rowList {
	var present integrity.LedgerBuilder
	positions := slices.Sorted(maps.Keys(s.rows))
	tableWhole := !s.tableDamaged()
	for _, p := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(positions, s.badCells)))) {
		if p > 0 {
			present.Add(p)
		}
	}
	// An older schema has no ledger. The table then lists its own rows, unless both damage and a scrub may have left holes.
	hasNoLedger := s.hasHead && !s.hasDigest
	if hasNoLedger && (tableWhole || s.db.Scrubbed == 0) {
		return rowList{Ledger: present.Ledger(s.db.Scrubbed)}
	}
	records, whole := s.records(root)
	pages, intact, listed := map[int64]integrity.LedgerPage{}, map[int64]bool{}, int64(0)
	for _, r := range records {
		var data []byte
		if len(r.columns) == 2 {
			data, _ = r.columns[1].([]byte)
		}
		page := integrity.LedgerPage{Number: r.rowid, Data: data}
		l, err := integrity.DecodeLedger(math.MaxInt64/2, []integrity.LedgerPage{page})
		if err != nil {
			whole = false
			continue
		}
		pages[r.rowid], intact[r.rowid] = page, true
		for p := l.Next(0); p <= l.Mark(); p = l.Next(p) {
			listed = max(listed, p)
		}
	}
	decode := func(mark int64) (*integrity.Ledger, error) {
		byNumber := func(a, b integrity.LedgerPage) int { return cmp.Compare(a.Number, b.Number) }
		return integrity.DecodeLedger(mark, slices.SortedFunc(maps.Values(pages), byNumber))
	}
	if !s.hasHead {
		// The rows above the mark begin with the first one that the ledger does not reach.
		s.db.Scrubbed = listed
		if i, _ := slices.BinarySearch(positions, listed+1); i < len(positions) && tableWhole {
			s.db.Scrubbed = positions[i] - 1
		}
	}
	confirmed := func(l *integrity.Ledger) bool { return s.hasDigest && int64(l.Digest()) == s.digest }
	onlyHeadLost := !s.hasHead && whole && tableWhole
	stored, err := decode(s.db.Scrubbed)
	switch {
	case err != nil:
		stored, intact = new(integrity.LedgerBuilder).Ledger(s.db.Scrubbed), map[int64]bool{}
	case confirmed(stored), onlyHeadLost:
		return rowList{Ledger: stored}
	}
	s.db.Faults = append(s.db.Faults, "the list of its rows is damaged or missing")
	for _, page := range present.Ledger(s.db.Scrubbed).Pages() {
		if !intact[page.Number] {
			pages[page.Number] = page
		}
	}
	if rebuilt, err := decode(s.db.Scrubbed); err == nil && confirmed(rebuilt) {
		return rowList{Ledger: rebuilt}
	}
	return rowList{Ledger: stored, pages: intact, open: !s.hasHead}
}

// lacks reports whether a row or a value is known to be missing.
func (s *salvaging) lacks(list rowList) bool {
	for p := list.Next(0); p <= s.last; p = list.Next(p) {
		if r, ok := s.rows[p]; !ok || r.BadValue {
			return true
		}
	}
	return false
}

// search looks for rows that the table does not lead to: on all other leaves, and at every offset of the pages near the damage.
func (s *salvaging) search(ctx context.Context, list rowList) {
	take := func(read func(uint32) []byte, page uint32, cell []byte) (size int) {
		r, size, ok := s.row(cell)
		if !ok || !r.Checked || !r.metaIntact() {
			return 1
		}
		// A free page may still have a row that was scrubbed. It must not come back, because a deleted key could reappear. Where the
		// ledger is lost, a stray row is taken only to replace a row of the table, or if the table may have lost rows.
		_, inTable := s.rows[r.Position]
		wanted := list.Has(r.Position)
		if !list.knows(r.Position) {
			wanted = inTable || s.tableDamaged()
		}
		afterKnownEnd := s.db.EndKnown && r.Position > s.last // the row may be left from a save that was rolled back
		if wanted && !afterKnownEnd {
			s.add(salvaged(&r, s.valueAt(read, page, len(cell))), page)
		}
		return size
	}
	for n := uint32(2); n <= s.count && ctx.Err() == nil; n++ {
		for i, read := range []func(uint32) []byte{s.read, s.readStored} {
			alreadyRead := i == 0 && s.seen[n]
			sameAsFirst := i == 1 && s.restored[n] == 0 // the journal does not have the page
			if alreadyRead || sameAsFirst {
				continue
			}
			page := read(n)
			if kind, offsets, _ := cellsOf(n, page); kind == leafPage {
				for _, at := range offsets {
					take(read, n, page[at:])
				}
			}
		}
	}
	for p, r := range s.rows {
		if _, ok := s.rows[list.Next(p)]; !ok {
			s.suspects = append(s.suspects, r.page)
		}
	}
	for _, n := range slices.Compact(slices.Sorted(slices.Values(s.suspects))) {
		for page, at := s.read(n), 0; at < len(page) && ctx.Err() == nil; {
			at += take(s.read, n, page[at:])
		}
	}
}

// maxMissing limits the memory for a file whose numbers are absurd.
const maxMissing = 1 << 26

// finish fills in the result: the rows that belong to the log, and the positions that are missing.
func (s *salvaging) finish(list rowList) error {
	db := s.db
	for _, p := range slices.Sorted(maps.Keys(s.rows)) {
		r := s.rows[p].SalvagedRow
		if scrubbed := list.pages == nil && !list.Has(p); scrubbed {
			continue
		}
		db.Rows = append(db.Rows, r)
		db.Reach = max(db.Reach, p)
		if c, err := decodeClosing(r.Closing); err == nil {
			db.Last = damage.MarkedEnd{End: drivers.End{Position: p, Batch: c.id}, Mark: c.mark}
			db.Ends[p] = db.Last
		}
	}
	// The last position is never scrubbed. So the log went on beyond the scrub mark, and its end is lost.
	if db.Scrubbed > 0 && db.Scrubbed >= db.Reach {
		db.Reach = db.Scrubbed + 1
		db.EndKnown = false
	}
	for p := list.Next(0); p <= db.Reach; p = list.Next(p) {
		if list.open && p > list.Mark() {
			break // a hole here may be from a scrub
		}
		if _, ok := s.rows[p]; !ok {
			db.Missing = append(db.Missing, p)
		}
		if len(db.Missing) > maxMissing {
			return fmt.Errorf("%w: too little is left of it: restore a snapshot", drivers.ErrCorrupt)
		}
	}
	switch {
	case list.open:
		db.Unlisted = db.Reach
	case list.pages != nil:
		db.Unlisted = db.Scrubbed
	}
	return nil
}
