package takeover

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/kine/statefile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The code below carries out what package statefile decides at a start, until there is a store to serve. The Keeper does the rest.

func (s *tableAndStore) startOnFile(ctx context.Context) error {
	d, err := s.decide(ctx)
	if err != nil {
		return err
	}
	misplaced := s.checkMount()
	switch {
	case d.Action == statefile.Refuse:
		return s.refusal(d.Why)
	case d.Action.Serves():
		return s.serveStore(ctx, d, misplaced)
	case d.Action == statefile.Recover && misplaced != nil:
		return errors.Join(s.refusal(d.Why), misplaced)
	case misplaced != nil:
		return misplaced
	case !s.hasStore && s.inDataDir(ctx):
		return fmt.Errorf("%s is a data directory of Keelson: move %s or the directory member away", filepath.Dir(s.File), filepath.Base(s.File))
	}
	if s.Restore != nil && (d.Action == statefile.Begin || d.Action == statefile.Recover) {
		if err := s.Restore(ctx, s.dataDir()); err != nil {
			return err
		}
		if err := s.look(ctx); err != nil {
			return err
		}
		if s.hasStore {
			return s.startOnFile(ctx)
		}
	}
	if d.Action == statefile.Recover {
		return s.refusal(d.Why)
	}
	return s.makeFromFile(ctx, d)
}

// serveStore keeps kine away from the file, until the Keeper has the store.
func (s *tableAndStore) serveStore(ctx context.Context, d statefile.Decision, misplaced error) error {
	switch {
	case misplaced != nil && s.FileOff:
		return fmt.Errorf("%s=off would empty the only lasting copy: %w", FileVariable, misplaced)
	case misplaced != nil:
		s.Logger.Warn(misplaced.Error() + ". Before that, stop Keelson and copy " + s.dataDir() + " out of the container")
	}
	// If one of these steps fails, the Keeper tries again, and reports a condition.
	switch {
	case d.Action == statefile.CatchUp:
		return s.checkKineStopped(ctx)
	case d.Action == statefile.Raise: // the Keeper raises it, also after a crash
		s.Logger.Warn(s.File + " " + d.Why + ". It has the store's data, but the revision is raised, so that all clients list again")
		s.record.MustRaise = true
		return errors.Join(s.record.write(s.dataDir()), s.checkKineStopped(ctx))
	case d.Action == statefile.Replace, s.facts.File == statefile.Missing:
		s.warnUnnoted(s.writeAgain(ctx, d))
	case d.Action == statefile.Rewrite && s.facts.File != statefile.Empty:
		s.warnUnnoted(retire(ctx, s.table))
	}
	return nil
}

// checkKineStopped returns an error if kine has used the file since Keelson, and some program still has it open.
func (s *tableAndStore) checkKineStopped(ctx context.Context) error {
	kineRan := s.marks.KineRan || s.marks.ID == 0 && s.status.Exists
	if !kineRan || s.status.Phase != kinetable.Free || s.facts.File == statefile.Damaged {
		return nil
	}
	return s.table.Unused(ctx)
}

// retire keeps kine away from a file whose rows are not the store's.
func retire(ctx context.Context, table *kinetable.DB) error {
	status, err := table.Status(ctx)
	if err == nil && status.Phase == kinetable.Free {
		err = table.Block(ctx)
	}
	if err == nil && status.Phase != kinetable.Owned {
		err = table.Own(ctx)
	}
	if err != nil {
		return err
	}
	return table.Seal(ctx)
}

// makeFromFile makes a new store. An existing one is set aside only when the new one is complete.
func (s *tableAndStore) makeFromFile(ctx context.Context, d statefile.Decision) (err error) {
	s.decision = d
	if s.hasStore {
		s.replaced, err = s.storeLineage(ctx)
	} else {
		err = s.checkPlace()
	}
	if err != nil {
		return err
	}
	if err := s.checkKineStopped(ctx); err != nil {
		return err
	}
	if d.Action == statefile.Restore {
		return s.restoreFile(ctx, d)
	}
	// Clients may have seen revisions of an earlier store in this place. A new store that does not continue it must begin above them.
	switch highest := s.highestRevision(); {
	case s.facts.Continues(): // kine has gone on from the store's last revision
	case s.record.Phase == statefile.Keeping: // the file was replaced or removed
		s.above = max(highest, 1)
	case highest > max(s.status.Revision, 1): // a store was set aside here, by Release or by an interrupted start
		s.above = highest
	}
	// A file with rows stays as it is during the copy, so that kine can start on it after a crash.
	switch {
	case s.facts.File == statefile.Missing:
		err = s.putNewFile(ctx, "-removed", func(table *kinetable.DB) error { return table.Block(ctx) })
	case s.status.Revision == 0:
		err = s.table.Block(ctx)
	}
	if err != nil {
		return fmt.Errorf("block kine's table: %w", err)
	}
	if err = s.makeStore(ctx); err == nil {
		err = s.ownCopied(ctx)
	}
	if err != nil {
		return errors.Join(s.explainFull(err), s.leaveToKine(ctx))
	}
	s.warnUnnoted(s.table.Seal(ctx))
	return nil
}

// ownCopied blocks the table for good, unless kine has started since the copy began. The store would lack what that kine has written.
func (s *tableAndStore) ownCopied(ctx context.Context) error {
	if s.copied > 0 {
		if err := s.table.Unused(ctx); err != nil {
			return err
		}
	}
	return s.table.OwnAt(ctx, s.copied)
}

// leaveToKine unblocks a file with rows after a failed takeover. A store that was made all the same has served nobody, and gives way again.
func (s *tableAndStore) leaveToKine(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), unblockTimeout)
	defer cancel()
	if s.hasStore && s.status.Revision == 0 {
		return nil // without its block, the file of a reset would look emptied
	}
	if err := s.table.Unblock(ctx); err != nil {
		return fmt.Errorf("kine's table is still blocked (keelson kine release frees it): %w", err)
	}
	return nil
}

// replacedSuffix is the time layout of the suffix that a store gets when it gives way to the file.
const (
	replacedMark   = "-replaced"
	replacedSuffix = replacedMark + dateSuffix
)

// beforePublishing has the last steps before a new store gets its name.
func (s *tableAndStore) beforePublishing(ctx context.Context, draft string) error {
	if err := s.checkRoomToWork(draft); err != nil {
		return err
	}
	r := record{Record: statefile.Record{Phase: statefile.Made}, Revision: s.begins}
	if s.decision.Action == statefile.Restore {
		r.Stamp = s.facts.Stamp
	}
	if err := r.write(draft); err != nil || !s.hasStore {
		return err
	}
	aside, err := directory{path: s.dataDir(), logger: s.Logger}.rename(ctx, replacedSuffix)
	if err == nil {
		s.Logger.Warn(s.File+" "+s.decision.Why+", so Keelson starts from what is there now. "+
			"Its previous store is set aside. Delete that when you no longer need it", "store", aside)
	}
	return err
}

// keepUsers gives a new store the users of the one that it replaces, if it has none or would lose authentication. Otherwise a reset
// or an older file would open the store to every client, and a start cannot ask.
func (s *tableAndStore) keepUsers(m *mvcc.Metadata) {
	old := s.users
	if old == nil || m.AuthEnabled {
		return
	}
	if hasNone := len(m.Users)+len(m.Roles) == 0; hasNone || old.AuthEnabled {
		m.Users, m.Roles = old.Users, old.Roles
		m.AuthEnabled = old.AuthEnabled
		m.AuthRev = max(m.AuthRev, old.AuthRev)
	}
}

// raisedAbove returns the revision with which a store begins that has gone back. It is only for SQLite, whose IDs have 64 bits.
func (o *Options) raisedAbove(known int64) (int64, error) {
	if known > lineage.MaxKnownRevision {
		return 0, fmt.Errorf("revision %d is too large to be raised", known)
	}
	return lineage.FirstRevision(lineage.CauseRestored, known, o.Machine.Now()), nil
}

// restoreFile makes the store from a kept file.
func (s *tableAndStore) restoreFile(ctx context.Context, d statefile.Decision) (err error) {
	start := time.Now()
	if err := s.completeFile(ctx); err != nil {
		return err
	}
	if s.begins, err = s.raisedAbove(max(s.marks.Revision, s.marks.Top, s.marks.Seen, s.highestRevision())); err != nil {
		return err
	}
	s.Logger.Info("restoring the store from kine's file, which "+d.Why, "file", s.File, "revision", s.marks.Revision)
	write := func(w *datastore.Writer) error {
		r := mvcc.NewRestorer(s.begins, w.Add)
		settings, err := restoreKept(ctx, s.table, r)
		if err != nil {
			return err
		}
		if err := r.Add(&mvcc.Row{Main: s.begins}); err != nil {
			return err
		}
		s.keepUsers(settings.Metadata)
		return settings.Finish(r, s.begins, s.replaced)
	}
	// The file has checksums, which restoreKept checks. So the draft needs no comparison of its own with the file.
	err = s.createStore(ctx, func(d *datastore.Draft) error { return d.Fill(ctx, write, nil) })
	if errors.Is(err, kinetable.ErrChecksum) || errors.Is(err, kinetable.ErrDamaged) || errors.Is(err, mvcc.ErrBadEntry) {
		return s.refusal("cannot be restored: " + err.Error())
	}
	if err == nil {
		s.Logger.Info("the store is restored, and its revision is raised, so that all clients list again", "revision", s.begins, "took", time.Since(start))
	}
	return err
}

// inherited returns what a store that is made from kine's rows keeps of earlier ones. A file that was kept has its users and quotas.
// The lineage goes on too, so that a backup knows the store. kine's writes, or the reset, become one of its generations.
func (s *tableAndStore) inherited(ctx context.Context) (keptSettings, error) {
	settings := keptSettings{Metadata: &mvcc.Metadata{AuthRev: 1}, Lineage: s.replaced}
	after := s.above
	if s.marks.ID != 0 && s.marks.Off == kinetable.NotOff {
		rows, err := s.table.Settings(ctx, s.marks.Header)
		if err == nil {
			settings, err = decodeKeptSettings(s.marks.Header, rows)
		}
		if err != nil {
			return settings, fmt.Errorf("read the users and quotas in %s (to do without them, drop its table keelson_file): %w", s.File, err)
		}
		after = s.marks.Revision
	}
	if l := settings.Lineage; l != nil {
		after = max(after, l.Tally.Revision)
		tally := lineage.Tally{Revision: max(s.status.Revision, after+1), Settings: l.Tally.Settings}
		settings.Lineage = l.Begin(rand.Uint64()|1, after).At(tally)
	}
	return settings, nil
}

// putNewFile makes a file under a temporary name, and gives it the name of kine's file. Whatever is there gets a suffix and the date.
func (s *tableAndStore) putNewFile(ctx context.Context, suffix string, prepare func(*kinetable.DB) error) error {
	work := s.dataDir() + ".empty"
	defer os.Remove(work)
	if err := s.writeNewFile(ctx, work, prepare); err != nil {
		return err
	}
	aside, err := datedName(s.File, suffix+dateSuffix, datadir.Exists)
	if err != nil {
		return err
	}
	s.closeFile()
	for _, ending := range []string{"-wal", "-shm", "-journal"} { // SQLite would apply an old journal to the new file
		if err := datadir.Rename(s.File+ending, aside+ending); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	if s.facts.File != statefile.Missing {
		// With a link there is no moment without a file, which would be a reset. Some file systems have no links.
		err := disk.LinkFile(s.File, aside)
		if err != nil {
			err = s.moveWithoutLink(aside)
		}
		if err != nil {
			return err
		}
		s.Logger.Warn("kine's file is set aside. It has values, so delete it when you no longer need them", "file", aside)
	}
	if err := datadir.Rename(work, s.File); err != nil {
		return err
	}
	return s.look(ctx)
}

// moveWithoutLink first makes the store one that does not give way to a missing file. It keeps its stamp.
func (s *tableAndStore) moveWithoutLink(aside string) error {
	s.record.Phase = statefile.Claimed
	if err := s.record.write(s.dataDir()); err != nil {
		return err
	}
	return datadir.Rename(s.File, aside)
}

// The code below reads the stores that were set aside. A new store must not reuse their revisions, and they may have a file's last writes.

// records returns the records of the store and of those that were set aside from its place, by the suffix of their directory.
func (s *tableAndStore) records() map[string]record {
	all := map[string]record{}
	entries, _ := os.ReadDir(filepath.Dir(s.File)) // the caller has just taken the lock there
	for _, e := range entries {
		if suffix, ok := strings.CutPrefix(e.Name(), filepath.Base(s.dataDir())); ok && (suffix == "" || suffix[0] == '-') {
			all[suffix], _ = readRecord(s.dataDir() + suffix) // a damaged store must not prevent the restore that replaces it
		}
	}
	return all
}

// highestRevision returns the highest revision that a store in this place is known to have reached.
func (s *tableAndStore) highestRevision() (highest int64) {
	for _, r := range s.records() {
		highest = max(highest, r.Revision)
	}
	return highest
}

// completeFile adds the last writes to a file that is not a copy, but the very file that a killed server has left. A host may move that
// file away and later back, as vCluster does after a failed restore. The store with those writes has been set aside in between.
func (s *tableAndStore) completeFile(ctx context.Context) error {
	for suffix, r := range s.records() {
		keptByIt := r.Phase == statefile.Keeping && s.facts.Stamp.Reaches(r.Stamp)
		wasKilled := s.marks.Top == 0 // a clean stop would have opened the file for kine
		isNoCopy := r.File.Inode == statFile(s.File).Inode
		givenUp := !strings.HasPrefix(suffix, replacedMark) // the operator has given up a store that Release has set aside
		if !keptByIt || !wasKilled || !isNoCopy || givenUp {
			continue
		}
		s.Logger.Info("the file is the one that a killed server has left, so it gets that server's last writes", "store", s.dataDir()+suffix)
		if err := s.completeFrom(ctx, s.dataDir()+suffix); err != nil {
			s.Logger.Warn("the file may lack the last writes of a store that is set aside", "store", s.dataDir()+suffix, "error", err)
		}
		return s.look(ctx)
	}
	return nil
}

func (s *tableAndStore) completeFrom(ctx context.Context, dataDir string) (err error) {
	quiet := slog.New(slog.DiscardHandler)
	log, err := datastore.Open(ctx, config.Options{DataDir: dataDir}, quiet, true)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	store, err := sqllog.Open(ctx, sqllog.Options{Log: log, Logger: quiet})
	if err != nil {
		return err
	}
	defer store.Close()
	if store.Index().Lineage().Judge(lineage.ParsePoint(s.marks.Point)) != lineage.Has {
		return nil
	}
	return s.table.Update(ctx, s.marks, func(u *kinetable.Update) error {
		_, err := writeKept(ctx, u, keptSource{Index: store.Index, Values: store.PastValues}, nil)
		return err
	})
}

// checkMount returns an error if kine's file is mounted without its directory, and the store has no mount of its own.
func (s *tableAndStore) checkMount() error {
	dir := filepath.Dir(s.File)
	if s.File == "" || !disk.OnDifferentMounts(s.File, dir) || s.hasStore && disk.OnDifferentMounts(s.File+Suffix, dir) {
		return nil
	}
	return fmt.Errorf("%s is a mount point, but Keelson's data is stored next to it, and would be lost with the container. Mount the whole directory %s instead", s.File, dir)
}

// checkPlace returns an error if a new store cannot be renamed to its place. Only an empty, ordinary directory may be there.
func (s *tableAndStore) checkPlace() error {
	place := s.File + Suffix
	dir := filepath.Dir(s.File)
	info, err := os.Lstat(place)
	if err != nil {
		return nil
	}
	if files, _ := os.ReadDir(place); info.IsDir() && len(files) == 0 && !disk.OnDifferentMounts(place, dir) {
		return nil
	}
	return fmt.Errorf("%s is in the way: it has no store, and Keelson must create it. Move it away. If it is a volume, mount the whole directory %s instead", place, dir)
}
