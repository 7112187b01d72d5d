package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// ErrNotAlone means that etcd's data belong to one of several members, so another member may have newer data.
var ErrNotAlone = errors.New("the data directory belongs to one of several members of an etcd cluster, and another member may have newer data: save a snapshot of one member (etcdctl snapshot save) and restore it for each (keelson restore --from FILE)")

// Adopt converts etcd's data in the data directory, so that a server can start there. The data must come from a stopped one-member etcd,
// or from "etcdutl snapshot restore" with any number of members. Adopt does nothing if there are no etcd data, or if --datastore is set.
// It never changes or removes etcd's files. It writes only inside the data directory, so that directory may be a mount point. The steps:
//
//  1. Write and verify the new data in the subdirectory "adopting".
//  2. Rename etcd's directory to AdoptedFrom.
//  3. Move the new data into place.
//
// If the process is killed before step 2, the next call starts over. After step 2, the new data are complete and are never removed.
// If AdoptedFrom exists but the new data are missing, Adopt fails, so that the server does not start with an empty store.
func Adopt(ctx context.Context, opts *config.Options, logger *slog.Logger) error {
	if opts.Datastore != "" {
		return nil
	}
	a := adoption{opts: opts, logger: logger, work: filepath.Join(opts.DataDir, datadir.Adopting)}
	p, err := a.inspect()
	switch {
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("read the data directory: %w: the directory and its files must belong to the user that the server runs as", err)
	case err != nil:
		return fmt.Errorf("read the data directory: %w", err)
	case p.own, !p.etcd && !p.aside:
		// There is nothing to convert. Remove the empty work directory and the lock file that a killed conversion may have left. No
		// conversion needs them any more, so this is safe without taking the lock.
		_ = removeHeld(a.work)
		return nil // the server reports any other problem
	}
	if err := a.run(ctx); err != nil {
		return fmt.Errorf("convert etcd's data in %s: %w", a.opts.DataDir, err)
	}
	return nil
}

type adoption struct {
	opts   *config.Options
	work   string // the data directory of the draft
	logger *slog.Logger
}

func (a *adoption) path(elem ...string) string {
	return filepath.Join(append([]string{a.opts.DataDir}, elem...)...)
}

// parts records which paths exist in the data directory. They show how far a killed conversion has got.
type parts struct {
	own    bool // Keelson's database: the conversion is complete, or was never needed
	etcd   bool // etcd's database: step 2 has not happened
	member bool // the directory "member", whoever has made it
	aside  bool // the directory AdoptedFrom: step 2 has happened
	made   bool // the converted data in the work directory
}

func (a *adoption) inspect() (p parts, err error) {
	has := func(path string) bool {
		there, failed := datadir.Exists(path)
		if !errors.Is(failed, syscall.ENOTDIR) { // Keelson's member/snap is a file
			err = cmp.Or(err, failed)
		}
		return there
	}
	p = parts{
		has(datadir.Database.In(a.opts.DataDir)), has(a.path(datadir.Member, "snap", "db")), has(a.path(datadir.Member)),
		has(a.path(datadir.AdoptedFrom)), has(datadir.MemberDir(a.work)),
	}
	return p, err
}

func (a *adoption) run(ctx context.Context) error {
	release, err := hold(a.work)
	if err != nil {
		return err
	}
	defer release()
	p, err := a.inspect()
	if err != nil || p.own {
		_ = removeHeld(a.work)
		return err
	}
	var from io.Closer // holds the lock on etcd's database until the rename, so that etcd cannot start meanwhile
	switch {
	case p.etcd && p.aside:
		err = fmt.Errorf("%s exists from an earlier conversion: move it away", a.path(datadir.AdoptedFrom))
	case p.etcd:
		from, err = a.make(ctx)
	case p.member || !p.made: // a kill after step 2 leaves the converted data and no directory "member", so somebody has changed the files
		err = fmt.Errorf("etcd's files are in %s, but the data converted from them is missing. To convert the files again, move that directory back to %s. To begin an empty store, move it away",
			a.path(datadir.AdoptedFrom), a.path(datadir.Member))
	}
	if err != nil {
		if p.etcd { // the conversion can be repeated. After step 2 the work directory may have the only usable data
			err = errors.Join(err, os.RemoveAll(a.work))
		}
		_ = removeHeld(a.work)
		return err
	}
	if p.etcd {
		defer from.Close()
		if err := move(a.path(datadir.Member), a.path(datadir.AdoptedFrom)); err != nil {
			return err
		}
	}
	if err := move(filepath.Join(a.work, datadir.Member), a.path(datadir.Member)); err != nil {
		return err
	}
	a.logger.Warn("etcd's data is converted; new writes go only to Keelson's files. etcd's files are kept; you may remove them", "kept", a.path(datadir.AdoptedFrom))
	if err := removeHeld(a.work); err != nil {
		a.logger.Warn("temporary files of the conversion could not be removed; they are no longer needed", "error", err)
	}
	return nil
}

// make writes the new member directory. It returns etcd's database, open and locked.
func (a *adoption) make(ctx context.Context) (_ io.Closer, err error) {
	if a.opts.WALDir != "" {
		return nil, errors.New("this is not possible with --wal-dir: save a snapshot and restore it (keelson restore --from FILE)")
	}
	if err := errors.Join(CheckFirstPeer(a.opts), a.opts.VerifyBootstrap(ctx, a.opts.Machine)); err != nil {
		return nil, err
	}
	founders, self, err := datastore.Founding(&a.opts.Founding)
	if err != nil {
		return nil, err
	}
	if err := empty(a.work); err != nil {
		return nil, err
	}
	path := a.path(datadir.Member, "snap", "db")
	if disk.OnDifferentMounts(path, a.opts.DataDir) {
		return nil, fmt.Errorf("%s is on another mount than the data directory, so Keelson's data would not be on that volume. Mount the whole directory %s instead, or use keelson migrate", path, a.opts.DataDir)
	}
	f, err := etcdfile.Open(path, etcdfile.Options{})
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			f.Close()
		}
	}()
	wal, err := a.checkWAL(f)
	if err != nil {
		return nil, err
	}
	if err := checkConvertible(f.Meta(), wal, founders, self); err != nil {
		return nil, err
	}
	if err := a.checkNoV2Keys(f.Meta()); err != nil {
		return nil, err
	}
	a.logger.Warn("the data directory holds etcd's data; converting it", "revision", f.Meta().Revision, "kept-at", a.path(datadir.AdoptedFrom))
	r := &restoration{From: source.FromFile(f, path), AsIs: true, Progress: a.progressLogger()}
	m := member{dirs: datadir.Dirs{DataDir: a.work}, id: self, founders: founders, term: wal.Term}
	m.hasRaftLog = len(founders.Members) > 1 || wal.Term > 1
	if err := r.writeMember(ctx, m, a.logger); err != nil {
		return nil, err
	}
	summary := r.result.Summary
	a.logger.Info("the data is written and checked", "revision", summary.Revision, "compact_revision", summary.Compact, "keys", summary.Keys, "hash", summary.Hash)
	return f, nil
}

// checkWAL refuses a database that may lack acknowledged writes.
func (a *adoption) checkWAL(f *etcdfile.File) (etcdfile.WAL, error) {
	dir := a.path(datadir.Member, "wal")
	wal, err := f.CheckWAL(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		err = fmt.Errorf("there is no write-ahead log in %s, so the database may be incomplete: to use it anyway, restore it (keelson restore --skip-hash-check --from %s)",
			dir, a.path(datadir.Member, "snap", "db"))
	case errors.Is(err, etcdfile.ErrBehind):
		err = fmt.Errorf("%w: start etcd on it again and stop it with SIGTERM (with etcd 3.4, put a key before the stop)", err)
	case errors.Is(err, etcdfile.ErrWAL):
		err = fmt.Errorf("%w: start an etcd on them and save a snapshot, or restore a backup", err)
	}
	return wal, err
}

// checkNoV2Keys refuses an etcd that has keys of the version 2 API. They are not in the database, so the conversion would lose them.
func (a *adoption) checkNoV2Keys(m *etcdfile.Meta) error {
	if m.Version != "" {
		return nil // etcd 3.6 has no such keys
	}
	keys, err := etcdfile.V2Keys(a.path(datadir.Member, "snap"), a.path(datadir.Member, "wal"), time.Now())
	if err == nil && len(keys) > 0 {
		err = fmt.Errorf("%s. Keelson does not serve them. To continue without them, run keelson migrate --from dir:%s --to dir:NEW --yes, and start on NEW", etcdfile.DescribeV2Keys(keys), a.opts.DataDir)
	}
	return err
}

// checkConvertible checks that no other member may have newer data, and that etcd's cluster matches the options.
func checkConvertible(m *etcdfile.Meta, wal etcdfile.WAL, founders *mvcc.Bootstrap, self uint64) error {
	if slices.Contains(m.Removed, wal.Member) {
		return fmt.Errorf("they belong to a member that was removed from its cluster (%x): the other members have newer data", wal.Member)
	}
	var ids, initial []uint64
	for _, e := range m.Members {
		ids = append(ids, e.ID)
	}
	for _, e := range founders.Members {
		initial = append(initial, e.ID)
	}
	slices.Sort(ids)
	slices.Sort(initial)
	// Detect data that "etcdutl snapshot restore" has just written. The write-ahead log of such data has exactly one entry per member.
	// A database restored by etcd 3.4 lists no members. So count the members in the database and in the flags, and use the higher number.
	restored := wal.Last == uint64(max(len(ids), len(initial)))
	alone := slices.Equal(ids, []uint64{wal.Member}) && len(initial) == 1
	matchesFlags := (slices.Equal(ids, initial) || len(ids) == 0) && wal.Member == self
	switch {
	case alone:
		return nil // any member ID is accepted
	case !restored && len(ids) > 1:
		return ErrNotAlone
	case restored && matchesFlags: // all members have the same snapshot, so none has newer data
		return nil
	}
	return fmt.Errorf("they belong to member %x of %x, but --name, --initial-cluster and --initial-cluster-token say %x of %x: use the same values for the restore and for the start", wal.Member, ids, self, initial)
}

// progressLogger returns a Request.Progress that logs the number of rows, at most every five seconds.
func (a *adoption) progressLogger() func(step string, done, total int64) {
	logged := time.Now()
	return func(step string, done, _ int64) {
		if time.Since(logged) > 5*time.Second {
			logged = time.Now()
			a.logger.Info("converting etcd's data", map[string]string{StepWrite: "written", StepReadBack: "proven"}[step], done)
		}
	}
}
