// Package repair repairs the files of a stopped server. It is the command keelson repair, without flags and printing.
//
// A repair has four steps:
//
//  1. The drivers salvage what they can read.
//  2. A plan fills the holes from the Raft log and from a source, which is a backup. It then decides what to do about the rest.
//  3. The plan's rows are written to new files, and checked.
//  4. The new files replace the old ones.
//
// # Promises
//
//   - Without Options.Apply no byte of the store changes.
//   - No data are invented. A row is kept only if a checksum, the Raft log or a source of the same store confirms it. The exception is a
//     row that an older Keelson wrote without checksums.
//   - Every difference between the store as it was written and the repaired store is covered by an Item of the report.
//   - If the current state may differ, the revision is raised and compacted. So every client that watches must list again.
//   - A loss never gives anybody more permissions than the surviving entries prove.
//   - A member of a cluster is repaired only if nothing is lost, and it keeps its Raft log.
//   - After a kill at any moment the store has its old files, or its new ones, or it refuses to start until the next repair has ended
//     the exchange. The old files are never deleted.
//
// A log in Postgres gets only the repairs that change no more than damaged values. See [Datastore].
//
// A repair uses one goroutine. It needs memory for the metas of all rows, and for the Raft log.
package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/verify"
)

// Options configures a repair.
type Options struct {
	// DataDir and WALDir are those of the server.
	DataDir, WALDir string
	// From has older data of the same store, which count up to the moment At. It is opened only if something is lost. Optional.
	From *source.Source
	At   source.Moment
	// Opened is called with the state of From, if the repair needs it. Optional.
	Opened func(*source.State)
	// Apply makes the changes. Otherwise Run only reports them.
	Apply bool
	// Progress is called with the name of each step. Optional.
	Progress func(step string)
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine

	// stepped is called after each change of the exchange. Tests return an error, to stop there as a kill would.
	stepped func() error
}

// Outcome classifies an Item.
type Outcome string

const (
	// Damaged describes a fault of a file.
	Damaged Outcome = "damaged"
	// Mended is a remedy that loses nothing.
	Mended Outcome = "mended"
	// Lost is a known loss, with its remedy.
	Lost Outcome = "lost"
	// Unknown is a loss whose content or extent is unknown.
	Unknown Outcome = "unknown"
	// Changed is a change that a loss makes necessary.
	Changed Outcome = "changed"
)

// Item is one line of a report. It may name keys, but never has their values.
type Item struct {
	Outcome Outcome
	// Key is set if the item is about one key.
	Key string
	// Revision is that of the key's change. For an Unknown item it is the first revision that may be affected, and Until is the last
	// one. Until is 0 if there is no limit.
	Revision, Until int64
	// Text is the whole message, without the key.
	Text string
}

// Report is the result of Run.
type Report struct {
	Items []Item
	// Sound is set if nothing needs a repair. Applied is set if the store was repaired.
	Sound, Applied bool
	// EndUncertain is set if the Raft log is intact and stays, but may have lost its last writes. A server then starts with a warning.
	EndUncertain bool
	// Loses is set if the repair loses data or history.
	Loses bool
	// Kept names the folders with the old files.
	Kept []string
	// Store describes the store after the repair.
	Store verify.Summary
}

var discard = slog.New(slog.DiscardHandler)

// Run examines the store, and repairs it if o.Apply is set. If no repair is possible, the error names the remedy, and the report still
// lists the damage. Run returns drivers.ErrLocked if a server is running.
func Run(ctx context.Context, o Options) (Report, error) {
	if o.Progress == nil {
		o.Progress = func(string) {}
	}
	member := datadir.MemberDir(o.DataDir)
	if _, err := os.Stat(member); err != nil {
		return Report{}, datadir.NoStore(o.DataDir, err)
	}
	for _, dir := range []string{member, o.WALDir} {
		if !exists(dir) {
			continue
		}
		lock, err := datastore.LockDir(dir, discard)
		if err != nil {
			return Report{}, fmt.Errorf("a server or another repair uses %s: stop it first: %w", dir, drivers.ErrLocked)
		}
		defer lock.Close()
	}
	f, err := findFiles(o)
	switch {
	case err != nil:
		return Report{}, err
	case exists(f.note):
		return f.resume(ctx)
	}
	o.Progress("reading the database")
	db, err := sqlite.Salvage(ctx, f.database)
	if err != nil {
		return Report{}, err
	}
	defer db.Close()
	o.Progress("checking the store")
	found, fault := f.checkUnchanged(ctx)
	if fault == nil || ctx.Err() != nil {
		return Report{Sound: fault == nil, Store: found.Summary, EndUncertain: found.endUncertain}, ctx.Err()
	}
	if errors.Is(fault, errNoCopy) {
		return Report{}, fault
	}
	if info, err := os.Stat(f.database + "-wal"); err == nil && info.Size() > 0 {
		return Report{}, fmt.Errorf("%w. A repair cannot read %s-wal, which an old Keelson has left: restore a snapshot", fault, f.database)
	}
	o.Progress("reading the Raft log")
	raftLog, err := raft.Salvage(f.raftDir, db)
	if err != nil {
		return Report{}, err
	}
	p := &plan{files: f, db: db, raft: raftLog}
	o.Progress("planning the repair")
	if err = p.make(ctx, fault); err == nil && o.Apply {
		err = p.apply(ctx)
	}
	return p.report, err
}

// files locates the files of a store.
type files struct {
	Options
	database, raftDir string
	note              string // see datadir.Repairing
}

func findFiles(o Options) (f files, err error) {
	f = files{Options: o, database: datadir.Database.In(o.DataDir)}
	member := filepath.Dir(f.database)
	f.note = datadir.Repairing.In(o.DataDir)
	if exists(filepath.Join(member, "snap", "db")) && !exists(f.database) {
		return f, fmt.Errorf("%s holds the data of an etcd, which this command cannot repair", o.DataDir)
	}
	if info, err := os.Lstat(f.database); err == nil && info.Mode()&os.ModeSymlink != 0 {
		if f.database, err = filepath.EvalSymlinks(f.database); err != nil {
			return f, err
		}
	}
	f.raftDir, err = datadir.Dirs{DataDir: o.DataDir, WALDir: o.WALDir}.FindRaftDir()
	return f, err
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// checkUnchanged is like check for the store's own files. Opening a database rolls its journal back, which changes the files.
// So a database with a journal is checked in a copy.
func (f files) checkUnchanged(ctx context.Context) (checked, error) {
	switch {
	case !exists(f.database):
		return checked{}, fmt.Errorf("%s is missing", f.database)
	case !exists(datadir.Journal.Beside(f.database)):
		return check(ctx, f.database, f.raftDir)
	}
	dir, err := disk.NewScratchDir("", "repair")
	if err == nil {
		defer dir.Remove()
		path := filepath.Join(dir.Path, filepath.Base(f.database))
		if err = errors.Join(copyFile(f.database, path), copyFile(f.database+"-journal", path+"-journal")); err == nil {
			return check(ctx, path, f.raftDir)
		}
	}
	return checked{}, fmt.Errorf("%w: %w. Set TMPDIR to a directory with enough space for the database", errNoCopy, err)
}

// errNoCopy says nothing about the store.
var errNoCopy = errors.New("the database has a journal, and no copy could be made to check it")

func copyFile(from, to string) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := owner.OpenFile(to, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, disk.SyncFile(out), out.Close())
}

var errNoRaftLog = errors.New("the Raft log is missing")

type checked struct {
	verify.Summary
	endUncertain bool
}

// check examines a store as keelson check does. The error is the first fault.
func check(ctx context.Context, database, raftDir string) (checked, error) {
	log, err := raft.Open(ctx, raft.Options{Database: sqlite.Options{Path: database, ReadOnly: true}, Dir: raftDir, Logger: discard})
	if err != nil {
		return checked{}, err
	}
	sum, err := walk(ctx, log)
	if err == nil && log.LostRaftLog() {
		err = errNoRaftLog
	}
	return checked{sum, log.EndUncertain()}, errors.Join(err, log.Close())
}

func walk(ctx context.Context, log drivers.Log) (verify.Summary, error) {
	var first error
	sum, err := verify.Walk(ctx, log, verify.Options{Report: func(f verify.Finding) {
		if first == nil {
			first = errors.New(f.String())
		}
	}})
	if first != nil {
		return sum, first
	}
	return sum, err
}

const (
	valuesRemain = "not every value can be repaired. Give a backup that has it with --from. Or put or delete its key again, and compact"
	onlyValues   = "In a --datastore only values can be repaired. Recover the database with the tools of PostgreSQL, or restore a backup:\n  keelson restore --from SOURCE --datastore URL --datastore-name NEW"
)

// Datastore is like Run for a log in Postgres. It ignores o.DataDir and o.WALDir. It repairs only the values that the source has, each proven
// by its row's checksum. That loses nothing, so the servers may go on. If other values remain damaged, it repairs what it can and fails.
func Datastore(ctx context.Context, where config.Options, o Options) (r Report, _ error) {
	sum, bad, err := examine(ctx, where)
	if errors.Is(err, drivers.ErrCorrupt) {
		return r, fmt.Errorf("%s. %s", withoutAdvice(err), onlyValues)
	}
	r.Store = sum
	r.Sound = err == nil && len(bad) == 0
	if err != nil || r.Sound {
		return r, err
	}
	from, err := o.openSource(ctx, sum.Compact)
	if err != nil {
		return r, err
	}
	values, err := valuesFrom(ctx, from, bad)
	if err != nil {
		return r, fmt.Errorf("read the %s: %w", o.noun(), err)
	}
	schema := datastore.SchemaOf(&where, datastore.Tuning{}, discard)
	if !o.Apply {
		schema = schema.ReadOnly()
	}
	mended, err := schema.Mend(ctx, values)
	if err != nil {
		return r, err
	}
	for _, c := range slices.SortedFunc(maps.Values(bad), func(a, b mvcc.Event) int { return cmp.Compare(a.Position, b.Position) }) {
		item := Item{Outcome: Damaged, Key: c.Key, Revision: c.Main, Text: fmt.Sprintf("the value of revision %d is damaged", c.Main)}
		if _, ok := slices.BinarySearch(mended, c.Position); ok {
			item.Outcome, item.Text = Mended, fmt.Sprintf("the value of revision %d is taken from the %s", c.Main, o.noun())
		}
		r.Items = append(r.Items, item)
	}
	if len(mended) < len(bad) {
		return r, errors.New(valuesRemain)
	}
	if !o.Apply {
		return r, nil
	}
	if r.Store, bad, err = examine(ctx, where); err == nil && len(bad) > 0 {
		err = errors.New("values are still damaged after the repair: examine the disk of the database")
	}
	r.Applied = err == nil
	return r, err
}

// examine checks a log in Postgres, and returns the puts with a damaged value. Without such puts, any finding is ErrCorrupt.
func examine(ctx context.Context, where config.Options) (sum verify.Summary, bad map[revision]mvcc.Event, _ error) {
	log, err := datastore.Open(ctx, where, discard, true)
	if err != nil {
		return sum, nil, err
	}
	defer log.Close()
	sum, fault := walk(ctx, log)
	if fault == nil || sum.Findings == 0 {
		return sum, nil, fault
	}
	bad = map[revision]mvcc.Event{}
	err = log.Scan(ctx, drivers.ScanOptions{Values: true, Damaged: true}, func(entries []drivers.Entry) error {
		for i := range entries {
			if r, _ := mvcc.Decode(&entries[i]); entries[i].Damaged && len(r.Changes) > 0 {
				bad[revision{r.Changes[0].Main, r.Changes[0].Sub}] = r.Changes[0]
			}
		}
		return nil
	})
	if err == nil && len(bad) == 0 {
		err = fmt.Errorf("%w: %w", drivers.ErrCorrupt, fault)
	}
	return sum, bad, err
}

// valuesFrom returns the values that a source has for the given puts, by position. It closes the state, which may be nil.
func valuesFrom(ctx context.Context, from *source.State, puts map[revision]mvcc.Event) (map[int64][]byte, error) {
	values := map[int64][]byte{}
	if from == nil {
		return values, nil
	}
	defer from.Close()
	for row, err := range from.Rows(ctx) {
		if err != nil {
			return nil, err
		}
		var kv mvccpb.KeyValue
		if c, ok := puts[revision{row.Main, int32(row.Sub)}]; ok && proto.Unmarshal(row.KeyValue, &kv) == nil && string(kv.Key) == c.Key {
			values[c.Position] = kv.Value
		}
	}
	return values, nil
}
