package repair

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/server/datastore"
)

// newSuffix ends the names of the new database and the new Raft log, until they replace the old ones.
const newSuffix = ".repaired"

// append ends the plan's log with a batch of its own.
func (p *plan) append(entries []drivers.Entry) {
	if len(entries) == 0 {
		return
	}
	b := sqlite.Marked{Batch: &drivers.Batch{Time: p.Machine.Now(), Entries: entries}}
	_, _ = rand.Read(b.Batch.ID[:]) // never fails
	p.stamp(&b.Batch.ID, entries)
	if p.newRaftLog != nil {
		b.Mark, b.Batch.Server = p.raft.Next, p.newRaftLog.Member
	}
	for _, r := range b.Rows(p.end) {
		p.rows = append(p.rows, rowOf(r))
	}
	p.last = drivers.End{Position: p.end + int64(len(entries)), Batch: b.Batch.ID}
}

// scrubbed returns the scrub mark of the plan's log. Every position above it has a row.
//
// A continuous backup may have the entries of a gap, so the repaired log must not continue it. The mark then passes the old end, and
// nobody can follow the log from there. After a gap a repair appends at least two entries, so the mark stays below the new end.
func (p *plan) scrubbed() int64 {
	if len(p.gaps) > 0 {
		return p.end + 1
	}
	position := p.last.Position
	for i := len(p.rows) - 1; i >= 0 && p.rows[i].Position == position; i-- {
		position--
	}
	return max(position, p.db.Scrubbed)
}

// each passes the plan's rows to fn, in slices of bounded size.
func (p *plan) each(ctx context.Context, values bool, fn func([]sqlite.Row) error) (err error) {
	var rows []sqlite.Row
	size := 0
	for i := range p.rows {
		var value []byte
		if values {
			if value, err = p.rows[i].Value(); err != nil {
				return fmt.Errorf("position %d: %w", p.rows[i].Position, err)
			}
		}
		rows, size = append(rows, stored(&p.rows[i], value)), size+len(value)
		if len(rows) < 1000 && size < 1<<20 && i+1 < len(p.rows) {
			continue
		}
		if err := errors.Join(fn(rows), ctx.Err()); err != nil {
			return err
		}
		rows, size = rows[:0], 0
	}
	return nil
}

// planned is a plan as a log, with the methods that verify.Walk needs.
type planned struct {
	drivers.Log
	plan *plan
}

func (l planned) ReadIndex(context.Context) (drivers.Bounds, error) {
	return drivers.Bounds{End: l.plan.last, Scrubbed: l.plan.scrubbed()}, nil
}

func (l planned) Scan(ctx context.Context, o drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	return l.plan.each(ctx, o.Values, func(rows []sqlite.Row) error {
		entries := make([]drivers.Entry, len(rows))
		for i, r := range rows {
			entries[i] = drivers.Entry{Position: r.Position, Kind: r.Kind, Meta: r.Meta, Value: r.Value}
		}
		return fn(entries)
	})
}

// apply writes the new files, checks them, and puts them in place.
func (p *plan) apply(ctx context.Context) error {
	p.Progress("writing the new database")
	n := note{Folder: p.newFolder(), RaftLog: p.newRaftLog != nil, InWALDir: filepath.Dir(p.raftDir) != filepath.Dir(p.note)}
	err := p.removeNew()
	if err == nil {
		err = p.build(ctx)
	}
	if err == nil {
		err = p.begin(n)
	}
	// Once the note exists, the next repair needs the new files to finish the exchange.
	if err != nil && !exists(p.note) {
		return errors.Join(fmt.Errorf("the store is unchanged: %w", err), p.removeNew())
	}
	if err == nil {
		p.report.Kept, err = p.exchange(n)
	}
	if err != nil {
		return fmt.Errorf("%w. The repair is unfinished: run it again with --apply", err)
	}
	p.report.Applied = true
	return nil
}

func (p *plan) removeNew() error {
	return errors.Join(sqlite.RemoveCopy(p.database+newSuffix), os.RemoveAll(p.raftDir+newSuffix))
}

// build writes the new database, and the new Raft log if there is one. It then checks both.
func (p *plan) build(ctx context.Context) error {
	database, raftDir := p.database+newSuffix, p.raftDir
	c, err := sqlite.NewCopy(database, sqlite.Options{Logger: discard})
	if err != nil {
		return err
	}
	if err = p.each(ctx, true, c.Write); err == nil {
		err = c.Finish(p.scrubbed(), p.last)
	}
	if err = errors.Join(err, c.Abort()); err != nil {
		return err
	}
	if p.newRaftLog != nil {
		raftDir += newSuffix
		if err := p.buildRaftLog(ctx, database, raftDir); err != nil {
			return err
		}
	}
	p.Progress("checking the new database")
	found, err := check(ctx, database, raftDir)
	if err != nil {
		return fmt.Errorf("the repaired store has a fault: %w", err)
	}
	p.report.Store = found.Summary
	return p.inherit(database, p.database)
}

func (p *plan) buildRaftLog(ctx context.Context, database, dir string) error {
	if parent := filepath.Dir(dir); !exists(parent) {
		if err := owned(parent, disk.MkdirAllSyncedLike(parent, filepath.Dir(p.note))); err != nil {
			return err
		}
	}
	log, err := raft.Open(ctx, raft.Options{Database: sqlite.Options{Path: database}, Dir: dir, Logger: discard})
	if err != nil {
		return err
	}
	if err := errors.Join(log.Adopt(ctx, *p.newRaftLog, ""), log.Close()); err != nil {
		return err
	}
	if err := p.inherit(dir, p.raftDir); err != nil {
		return err
	}
	segments, err := os.ReadDir(dir)
	for _, s := range segments {
		path := filepath.Join(dir, s.Name())
		err = errors.Join(err, owned(path, owner.Give(path)))
	}
	return err
}

// inherit gives path the owner and the mode of the sibling that it will replace. If that is missing, path gets the owner of the directory
// "member". A repair often runs as root, and the server does not.
func (f files) inherit(path, sibling string) (err error) {
	if exists(sibling) {
		err = owner.Replace(path, filepath.Base(sibling))
	} else {
		err = owner.GiveLike(path, filepath.Dir(f.note))
	}
	return owned(path, err)
}

// owned makes a change of the owner durable, or explains its error.
func owned(path string, err error) error {
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w. Run the repair as root, or as the owner of the files", err)
	} else if err != nil {
		return err
	}
	return disk.SyncStrictly(path)
}

// The database, its journal and the Raft log cannot be replaced in one step. After a kill in between, a server could start on a new
// database with an old Raft log. So a note is written first, once the new files are durable and checked. No server starts while the note
// exists. Each later step can be repeated, and the last one removes the note.

// note is the content of the file datadir.Repairing. It has no paths, because the next repair may see the directories elsewhere.
type note struct {
	// Folder is the name of the folders for the old files. One lies beside the database, and one beside the Raft log.
	Folder string `json:"folder"`
	// RaftLog is set if the Raft log is replaced. InWALDir is set if it lies outside of the data directory.
	RaftLog  bool `json:"raft_log"`
	InWALDir bool `json:"in_wal_dir"`
}

// newFolder returns an unused name for note.Folder.
func (p *plan) newFolder() string {
	date := "damaged-" + p.Machine.Now().UTC().Format("20060102T150405Z")
	name := date
	for n := 2; slices.ContainsFunc(p.folders(note{Folder: name, RaftLog: true}), exists); n++ {
		name = fmt.Sprintf("%s-%d", date, n)
	}
	return name
}

// folders returns the folder for the old database, and then that for the old Raft log if it is another one.
func (f files) folders(n note) []string {
	folders := []string{filepath.Join(filepath.Dir(f.database), n.Folder)}
	if n.RaftLog {
		folders = append(folders, filepath.Join(filepath.Dir(f.raftDir), n.Folder))
	}
	return slices.Compact(folders)
}

// begin makes the folders, and writes the note.
func (f files) begin(n note) error {
	for _, folder := range f.folders(n) {
		if err := errors.Join(owner.Mkdir(folder, 0o700), owned(folder, owner.Give(folder)), disk.SyncStrictly(filepath.Dir(folder))); err != nil {
			return err
		}
	}
	data, _ := json.Marshal(n) // never fails
	if err := datadir.WriteFile(f.note, data); err != nil || f.stepped == nil {
		return err
	}
	return f.stepped()
}

// move renames a file durably. It does nothing if the file is missing.
func (f files) move(from, to string) error {
	if !exists(from) {
		return nil
	}
	if err := disk.RenameFile(from, to); err != nil {
		return err
	}
	if err := errors.Join(disk.SyncStrictly(filepath.Dir(to)), disk.SyncStrictly(filepath.Dir(from))); err != nil || f.stepped == nil {
		return err
	}
	return f.stepped()
}

// exchange moves the old files into their folders, and the new ones into their place. It returns the folders.
func (f files) exchange(n note) ([]string, error) {
	folders := f.folders(n)
	if fresh := f.database + newSuffix; exists(fresh) {
		// A server that is already waiting for the database has not seen the note.
		lock, err := datastore.LockDir(fresh, discard)
		if err != nil {
			return nil, err
		}
		defer lock.Close()
		if err := f.exchangeDatabase(filepath.Join(folders[0], filepath.Base(f.database))); err != nil {
			return nil, err
		}
	}
	if n.RaftLog && exists(f.raftDir+newSuffix) {
		kept := filepath.Join(folders[len(folders)-1], filepath.Base(f.raftDir))
		if err := f.replace(datadir.BesideRaft, f.raftDir, kept); err != nil {
			return nil, err
		}
	}
	return folders, datadir.Remove(f.note)
}

// exchangeDatabase never leaves the database's name unused, because a server that knows no note would create an empty store there.
func (f files) exchangeDatabase(kept string) error {
	if exists(f.database) && !exists(kept) { // an interrupted repair may have kept it already
		if err := f.linkOrCopy(f.database, kept); err != nil {
			return err
		}
	}
	if err := disk.SyncStrictly(filepath.Dir(kept)); err != nil {
		return err
	}
	return f.replace(datadir.BesideDatabase, f.database, kept)
}

// linkOrCopy gives a file a second name. Some file systems have no hard links. There it makes a copy, which gets its name only when
// it is complete.
func (f files) linkOrCopy(from, to string) error {
	if err := os.Link(from, to); err == nil {
		return nil
	}
	if err := copyFile(from, to+newSuffix); err != nil {
		return err
	}
	return f.move(to+newSuffix, to)
}

// replace moves the old files of a place from beside path to beside kept. It then moves the new file to path.
func (f files) replace(place datadir.Anchor, path, kept string) error {
	for _, old := range place.Repaired() {
		if err := f.move(old.Beside(path), old.Beside(kept)); err != nil {
			return err
		}
	}
	return f.move(path+newSuffix, path)
}

// resume ends the exchange of an interrupted repair.
func (f files) resume(ctx context.Context) (r Report, _ error) {
	if !f.Apply {
		return r, errors.New("a repair was interrupted after it had written and checked the new files: finish it with --apply")
	}
	var n note
	data, err := os.ReadFile(f.note)
	if err == nil {
		err = json.Unmarshal(data, &n)
	}
	if err != nil {
		return r, fmt.Errorf("read the note of an interrupted repair, %s: %w", f.note, err)
	}
	// The old Raft log may have been moved already, so only the note says where the new one belongs.
	parent := filepath.Dir(f.note)
	if n.InWALDir {
		parent = f.WALDir
	}
	f.raftDir = filepath.Join(parent, filepath.Base(f.raftDir))
	lacksFlag := n.InWALDir && f.WALDir == ""
	lacksFolder := slices.ContainsFunc(f.folders(n), func(dir string) bool { return !exists(dir) })
	if lacksFlag || lacksFolder {
		return r, errors.New("a repair was interrupted: finish it with the same --wal-dir")
	}
	if r.Kept, err = f.exchange(n); err != nil {
		return r, err
	}
	r.Items = []Item{{Outcome: Mended, Text: "an interrupted repair is now finished. Its earlier report still applies"}}
	found, err := check(ctx, f.database, f.raftDir)
	r.Store, r.Applied = found.Summary, err == nil
	return r, err
}
