package takeover

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/kine/statefile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The code below gathers the facts for package statefile, and puts its refusals into words.

// fileFacts is what is known of kine's SQLite file, and of the store's record of it.
type fileFacts struct {
	facts  statefile.Facts
	marks  kinetable.Marks
	record record
	// damage says why the file counts as damaged.
	damage error
	// directoryUsed is set if a file in the directory was created or removed after the record was written. kine's WAL is such a file.
	directoryUsed bool
	// walHeld is set if another program's transaction has kept the last checkpoint from emptying the WAL.
	walHeld bool
	// hasLooked is set once look has succeeded.
	hasLooked bool
	// open is kinetable.OpenFile or kinetable.OpenKept.
	open func(ctx context.Context, path string) (*kinetable.DB, error)
}

func (s *tableAndStore) dataDir() string    { return s.File + Suffix }
func (s *tableAndStore) recordPath() string { return datadir.KineRecord.In(s.dataDir()) }

// look reads the file's marks and the store's record. It opens the file unless that is open, missing or damaged. It reads no rows.
func (s *tableAndStore) look(ctx context.Context) (err error) {
	s.facts, s.marks, s.status, s.damage = statefile.Facts{}, kinetable.Marks{}, kinetable.Status{}, nil
	if s.hasStore, err = s.store.exists(ctx); err != nil {
		return err
	}
	if s.record, err = readRecord(s.dataDir()); err != nil {
		return err
	}
	f := &s.facts
	f.HasStore, f.Record, f.Moved = s.hasStore, s.record.Record, !s.livesHere()
	if f.HasNote, err = datadir.Exists(datadir.KineNote.In(s.dataDir())); err != nil {
		return err
	}
	err = s.readMarks(ctx)
	for kinetable.IsFull(err) { // SQLite needs space even to open the file
		if freed := s.giveUpSpace(); !freed {
			break
		}
		err = s.readMarks(ctx)
	}
	switch {
	case errors.Is(err, fs.ErrNotExist):
		f.File = statefile.Missing
	case errors.Is(err, kinetable.ErrDamaged):
		f.File, s.damage = statefile.Damaged, err
	case err != nil:
		return fmt.Errorf("read %s: %w", s.File, err)
	default:
		f.File, f.Stamp = classify(s.status, s.marks)
		f.OldCopy = f.File == statefile.Retired && s.status.Revision > s.status.BlockedAt
	}
	s.hasLooked = true
	return nil
}

func (s *tableAndStore) readMarks(ctx context.Context) (err error) {
	if _, err := os.Stat(s.File); err != nil {
		return err
	}
	if s.table == nil {
		s.directoryUsed = statFile(filepath.Dir(s.File)).Modified > statFile(s.recordPath()).Modified
		if err := s.setForeignWALAside(ctx); err != nil {
			return err
		}
		if s.table, err = s.open(ctx, s.File); err != nil {
			return err
		}
	}
	if s.status, err = s.table.Status(ctx); err != nil {
		return err
	}
	s.marks, err = s.table.Marks(ctx)
	return err
}

func (s *tableAndStore) closeFile() {
	if s.table != nil {
		s.table.Close()
		s.table = nil
	}
}

// classify lets a block count before the marks, because releases up to 0.5 block a file and leave its marks as they are.
func classify(status kinetable.Status, marks kinetable.Marks) (statefile.Kind, statefile.Stamp) {
	stamp := statefile.Stamp{ID: marks.ID, Serial: marks.Serial}
	switch {
	case status.Dropped && marks.Off != kinetable.NotOff:
		return statefile.Dropped, stamp
	case status.Dropped:
		return statefile.Dropped, statefile.Stamp{}
	case status.Phase == kinetable.Owned:
		return statefile.Retired, statefile.Stamp{}
	case status.Phase == kinetable.Copying:
		return statefile.Blocked, stamp
	case marks.ID != 0 && marks.Off == kinetable.NotOff && !marks.Written:
		return statefile.Kept, stamp
	case status.Revision > 0:
		return statefile.Kines, stamp
	}
	return statefile.Empty, statefile.Stamp{}
}

// decide adds the facts that take longer to find, as far as they matter, and decides. No connection to the file may be open.
func (s *tableAndStore) decide(ctx context.Context) (statefile.Decision, error) {
	f := &s.facts
	f.Overwritten = s.isOverwritten()
	leftByOldRelease := f.HasNote && f.Stamp.ID == 0 && (f.File == statefile.Retired || f.File == statefile.Dropped)
	looksOwn := f.File == statefile.Kept && f.Continues()
	var err error
	switch {
	case leftByOldRelease: // such a file has no stamp, so only the note of release 0.5 shows a copy that was put back
		var old bool
		old, err = s.isOldCopy(ctx)
		f.OldCopy = f.OldCopy || old
	case looksOwn && (f.Overwritten || s.mayBeTouched()): // an edit or a torn copy keeps the stamp, but breaks the checksum
		err = verifyKept(ctx, s.File)
	}

	// A file that may replace the store must have all of the store's writes, so the two histories are compared.
	writtenByKine := f.File == statefile.Kines || f.File == statefile.Blocked
	mayWin := writtenByKine || f.File == statefile.Kept && f.Overwritten
	if err == nil && mayWin && f.Continues() {
		var l *lineage.Lineage
		l, err = s.storeLineage(ctx)
		s.compare(l, 0)
	}
	return s.decideAfter(err)
}

// identity stays the same while a file is written, renamed or given away. It has the birth time, because inode numbers are used again.
func identity(path string) uint32 {
	return crc32.ChecksumIEEE(fmt.Append(nil, statFile(path).Inode, birthTime(path)))
}

// isOverwritten asks the file system, because a copy from after the last update can have the very bytes of the file.
func (s *tableAndStore) isOverwritten() bool {
	r, now := s.record, statFile(s.File)
	storeIsCopy := identity(s.recordPath()) != r.StoreID
	switch {
	case r.Phase != statefile.Keeping:
		return false
	case !storeIsCopy && identity(s.File) != r.FileID:
		return true
	case s.facts.File == statefile.Damaged:
		return now.Modified != r.File.Modified // a failing disk leaves the time as it is
	case storeIsCopy:
		return false // the whole directory was copied, so the file's time means nothing
	case !r.Emptied, s.marks.Shared && !r.Stopped, s.marks.Seen > 0, s.facts.Stamp != r.Stamp:
		return false // a checkpoint may have written the file. After a clean stop, a wrong guess costs only a raise
	case now.Modified > r.File.Modified: // a power cut may set the time back
		return true
	}
	// "cp -p" changes only the time of the inode, as chown does. That is too little, unless kine may have run since a clean stop.
	var st unix.Stat_t
	return r.Stopped && s.directoryUsed && unix.Stat(s.File, &st) == nil && st.Ctim.Nano() > r.File.Modified
}

// mayBeTouched reports whether another program may have written or copied the store's file. Any program can write an open one.
func (s *tableAndStore) mayBeTouched() bool {
	return statFile(s.File) != s.record.File || s.marks.Top > 0 && sizeOf(s.File+"-wal") > 0
}

// decideFully is decide for a command. It also finds what a start finds only later: damaged rows, and a file that is ahead of the store.
func (s *tableAndStore) decideFully(ctx context.Context) (statefile.Decision, error) {
	d, err := s.decide(ctx)
	if err != nil || d.Action != statefile.CatchUp || s.facts.File != statefile.Kept {
		return d, err
	}
	if err := verifyKept(ctx, s.File); err != nil {
		return s.decideAfter(err)
	}
	l, err := s.storeLineage(ctx)
	if err == nil {
		s.compare(l, 0)
	}
	return statefile.Decide(s.facts), err
}

// decideAfter decides after a step that may have found the file's rows to be wrong.
func (s *tableAndStore) decideAfter(err error) (statefile.Decision, error) {
	switch isOpen := s.marks.Top > 0; {
	case errors.Is(err, kinetable.ErrChecksum) && isOpen:
		s.facts.File = statefile.Edited
	case errors.Is(err, kinetable.ErrChecksum), errors.Is(err, kinetable.ErrDamaged):
		s.facts.File, s.damage = statefile.Damaged, err
		s.facts.Overwritten = s.isOverwritten()
	case err != nil:
		return statefile.Decision{}, err
	}
	return statefile.Decide(s.facts), nil
}

// compare compares the file's point with a store. Where the lineages cannot tell, the store's revision does, unless it is 0.
func (s *tableAndStore) compare(l *lineage.Lineage, revision int64) {
	point := lineage.ParsePoint(s.marks.Point)
	switch l.Judge(point) {
	case lineage.Has:
		s.facts.StoreAhead = l.Tally != point.Tally
	case lineage.Unknown:
		// Only a file that this store has written is known to be of its history.
		s.facts.FileAhead = s.facts.Stamp.ID != s.record.Stamp.ID || revision > 0 && s.marks.Revision > revision
	default:
		s.facts.FileAhead = true
	}
}

// storeLineage reads the lineage of the stopped store. It is nil if it is unknown, or if the store is damaged.
// It fails if a server runs on the store. It also sets users, as far as the store can be read.
func (s *tableAndStore) storeLineage(ctx context.Context) (*lineage.Lineage, error) {
	unlock, err := directory{path: s.dataDir(), logger: slog.New(slog.DiscardHandler)}.lock(ctx)
	if err != nil {
		return nil, err
	}
	unlock()
	log, err := s.openStore(ctx)
	if err != nil {
		return nil, ctx.Err()
	}
	defer log.Close()
	var reader mvcc.LineageReader
	users := mvcc.NewIndex().Edit(false)
	err = log.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i := range entries {
			if err := reader.Add(&entries[i]); err != nil {
				return err
			}
			if kind := entries[i].Kind; kind == mvcc.KindAuth || kind == mvcc.KindUser || kind == mvcc.KindRole {
				if err := users.Load(entries[i : i+1]); err != nil {
					return err
				}
			}
		}
		return nil
	})
	s.users = users.Index(drivers.End{}).Metadata()
	end, endErr := log.ReadIndex(ctx)
	if err != nil || endErr != nil {
		return nil, ctx.Err()
	}
	return reader.Lineage(end.End), nil
}

// command returns a command of keelson kine for this file.
func (s *tableAndStore) command(word string) string {
	return condition.Command("keelson", "kine", word, "--endpoint", Endpoint(s.File))
}

// refusal says why a start does not go on, and names the commands that decide.
func (s *tableAndStore) refusal(why string) error {
	useFile := "To use the file's data, run: " + s.command("release")
	switch s.facts.File {
	case statefile.Damaged:
		if !s.hasStore {
			return fmt.Errorf("%s: %w", s.File, s.damage)
		}
		useFile = "To use the file's data, repair it or put an intact copy in its place, and start again"
	case statefile.Missing, statefile.Empty:
		useFile = "To begin with an empty store, run: " + s.command("release")
	case statefile.Dropped:
		useFile = "To go back in time, restore a backup of " + s.dataDir()
	}
	if s.hasStore {
		return fmt.Errorf("%s %s. To keep the data in %s, run: %s. %s", s.File, why, s.dataDir(), s.command("accept"), useFile)
	}
	if s.facts.File == statefile.Dropped {
		useFile = "To begin with an empty store, remove the file"
	}
	return fmt.Errorf("the store %s is missing, and %s %s. Restore the store from a backup. %s", s.dataDir(), s.File, why, useFile)
}

// The code below reads the note that release 0.5 keeps of kine's file. The note shows whether a file of that release is an old copy.
//
// Each start and each stop of 0.5 writes a higher serial number into the file, and then into the note. A file with a lower number is an
// old copy. Until a clean stop, a copy from the present run has the right number. So the note also has the file's inode and header.

type note struct {
	// Serial is the number that was last written into the file.
	Serial int64 `json:"serial"`
	// Serving is set from a start until a clean stop.
	Serving bool `json:"serving"`
	// Found is foundPutBack if 0.5 has found a copy that nobody has accepted.
	Found int `json:"found"`
	// File and Anchor were read after the Serial was written.
	File   notedFile `json:"file"`
	Anchor string    `json:"anchor"`
}

const foundPutBack = 2

type notedFile struct {
	Inode uint64 `json:"inode"`
	// Changes and Schema are counters in SQLite's header. They only grow, and SQLite begins them anew in a copy that it makes.
	Changes uint32 `json:"changes"`
	Schema  uint32 `json:"schema"`
	// InWALMode is from the header too. A file that is not in that mode has no WAL of its own.
	InWALMode bool `json:"-"`
}

// readNoted must not run while this process has the database open: closing a file drops SQLite's locks.
func readNoted(path string) (notedFile, error) {
	f, err := os.Open(path)
	if err != nil {
		return notedFile{}, err
	}
	defer f.Close()
	const modeAt, changesAt, schemaAt, walMode = 19, 24, 40, 2
	var header [100]byte
	if _, err = f.ReadAt(header[:], 0); err == nil && !bytes.HasPrefix(header[:], []byte("SQLite format 3\x00")) {
		err = kinetable.ErrDamaged
	}
	return notedFile{statFile(path).Inode, binary.BigEndian.Uint32(header[changesAt:]), binary.BigEndian.Uint32(header[schemaAt:]), header[modeAt] == walMode}, err
}

// dirFingerprint returns a text that changes when the store's directory is copied or put back.
// Without a birth time, chown and chmod change it too.
func dirFingerprint(dataDir string) string {
	path := datadir.KineAnchor.In(dataDir)
	var st unix.Stat_t
	if unix.Stat(path, &st) != nil {
		return ""
	}
	if born := birthTime(path); born != 0 {
		return fmt.Sprint(st.Ino, " ", born, " ", st.Mtim.Nano())
	}
	return fmt.Sprint(st.Ino, " ", st.Ctim.Nano())
}

// isOldCopy reports whether the note proves that kine's file was put back.
func (s *tableAndStore) isOldCopy(ctx context.Context) (bool, error) {
	var n note
	data, err := os.ReadFile(datadir.KineNote.In(s.dataDir()))
	if err == nil {
		err = json.Unmarshal(data, &n)
	}
	if err != nil { // a note must not keep sound data from being served
		s.Logger.Warn("the store's note is unreadable, so a copy of kine's file may go unnoticed", "error", err)
		return false, nil
	}
	if n.Found == foundPutBack || n.Serial == 0 || !s.status.Exists {
		return n.Found == foundPutBack, nil
	}
	serial, err := s.table.Serial(ctx)
	if err != nil || serial != n.Serial {
		return err == nil && serial < n.Serial, err
	}
	if !n.Serving || dirFingerprint(s.dataDir()) != n.Anchor { // the file is as new as the store, or the store itself is a copy
		return false, nil
	}
	now, err := readNoted(s.File)
	countersWentBack := now.Changes < n.File.Changes || now.Schema < n.File.Schema
	return err == nil && (now.Inode != n.File.Inode || countersWentBack), err
}

func (s *tableAndStore) removeNote() error {
	if !s.facts.HasNote {
		return nil
	}
	return errors.Join(datadir.Remove(datadir.KineNote.In(s.dataDir())), datadir.Remove(datadir.KineAnchor.In(s.dataDir())))
}

// SQLite applies the WAL that it finds to whatever file is beside it. Each update empties the WAL through SQLite, but a reader or a
// crash can prevent that, and kine leaves a WAL too. Keelson never discards a WAL, because it may have kine's acknowledged writes.
// It sets one aside only if the main file alone shows that the WAL is another file's.

// setForeignWALAside must be called before this process opens the file.
func (s *tableAndStore) setForeignWALAside(ctx context.Context) error {
	noWAL := sizeOf(s.File+"-wal") == 0
	neverSettled := s.record.Settled == 0 // nothing says how new the main file alone must be
	untouched := statFile(s.File) == s.record.File
	switch {
	case noWAL, neverSettled, untouched, !s.hasForeignWAL(ctx):
		return nil
	case s.DryRun:
		return fmt.Errorf("the file was replaced, and %s-wal does not belong to it. Without --dry-run, that WAL would be set aside", s.File)
	}
	aside, err := datedName(s.File+"-wal", replacedSuffix, datadir.Exists)
	if err != nil {
		return err
	}
	s.Logger.Warn("the WAL does not belong to the file that was put back, and is set aside", "file", aside)
	return errors.Join(datadir.Remove(s.File+"-shm"), datadir.Rename(s.File+"-wal", aside))
}

// hasForeignWAL reports whether the main file is a copy, and the WAL is not that copy's own.
func (s *tableAndStore) hasForeignWAL(ctx context.Context) bool {
	if header, err := readNoted(s.File); err == nil && !header.InWALMode { // VACUUM INTO makes such a copy, and moves its pages
		return true
	}
	r := s.record
	reaches := func(h *kinetable.Header, serial int64) bool {
		return statefile.Stamp{ID: h.ID, Serial: h.Serial}.Reaches(statefile.Stamp{ID: r.Stamp.ID, Serial: serial})
	}
	withWAL, alone := kinetable.PeekHeaders(ctx, s.File)
	isCopy := alone != nil && !reaches(alone, r.Settled) // the main file lacks updates that a checkpoint has moved into it
	// The store's WAL would make the old copy unreadable, or give it the store's last stamp and so hide that it was put back.
	walIsStores := withWAL == nil || reaches(withWAL, r.Stamp.Serial)
	return isCopy && walIsStores
}

// noteSettled records the result of a checkpoint, in memory.
func (s *tableAndStore) noteSettled(settled kinetable.Settled) {
	r := &s.record
	r.File, r.FileID, r.StoreID = statFile(s.File), identity(s.File), identity(s.recordPath())
	if settled >= kinetable.InMainFile {
		r.Settled = r.Stamp.Serial
	}
	r.Emptied = settled == kinetable.Emptied && syncWAL(s.File) == nil
}

// syncWAL keeps a power cut from bringing back an emptied WAL. SQLite has no locks on that file, so closing it is safe.
func syncWAL(file string) error {
	f, err := os.Open(file + "-wal")
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}
