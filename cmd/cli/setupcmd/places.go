package setupcmd

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/destination"
)

// This file checks the places of the backup and the witness.

// placeTime bounds the check of one place, or of the database.
const placeTime = time.Minute

// place is the directory or the bucket of the backup or of the witness.
type place struct {
	at      destination.Destination
	witness bool
}

func (p place) String() string {
	if p.witness {
		return "the witness " + p.at.String()
	}
	return "the backup " + p.at.String()
}

// isMissing reports whether there is no destination, or a directory that does not exist.
func (p place) isMissing() bool {
	dir := p.at.Dir()
	return !p.at.IsSet() || dir != "" && disk.NearestExisting(dir) != dir
}

func (s *setup) backupPlace() place { return place{at: s.opts.BackupDestination()} }

func (s *setup) places() []place {
	witnessAt, _ := s.opts.WitnessDestination() // loadSettings has checked it
	return slices.DeleteFunc([]place{s.backupPlace(), {witnessAt, true}}, func(p place) bool { return !p.at.IsSet() })
}

// checkPlace proves that the service can use a place. A directory may be missing.
func (s *setup) checkPlace(ctx context.Context, p place) error {
	ctx, cancel := context.WithTimeout(ctx, placeTime)
	defer cancel()
	check := s.checkDir
	if p.at.InBucket() {
		check = s.checkBucket
	}
	if err := check(ctx, p); err != nil {
		return fmt.Errorf("%v cannot be used: %w", p, err)
	}
	return nil
}

// checkShared proves that the service can use the same place as the other members. It refuses a missing or empty directory.
// That is probably a share which is not mounted, and each machine would then have a backup or a witness of its own.
func (s *setup) checkShared(ctx context.Context, p place) error {
	const mount = "Mount the members' share at the same path. With a local directory, each machine would see different files"
	if p.at.InBucket() {
		return s.checkPlace(ctx, p)
	}
	if p.isMissing() {
		return fmt.Errorf("%v is missing on this machine. %s", p, mount)
	}
	if entries, err := os.ReadDir(p.at.Dir()); err == nil && len(entries) == 0 && (p.witness || s.opts.BackupContinuous != 0) {
		remedy := "check the backup with keelson status on a member"
		if p.witness { // init and member invite leave a file there, but only on the first machine
			remedy = "create any file in that directory on a member"
		} else if s.opts.Datastore != "" { // the store outlasts all its servers, and their backup
			remedy += ". If the old backup is lost with all servers, create any file in that directory"
		}
		return fmt.Errorf("%v is empty on this machine, so it may be a bare mount point. %s. If it is mounted, %s", p, mount, remedy)
	}
	return s.checkPlace(ctx, p)
}

func (s *setup) checkDir(ctx context.Context, p place) error {
	const elsewhere = "Use a directory elsewhere, such as in /mnt, /srv or /var/backups"
	path := p.at.Dir()
	// The service's first start shows most faults of a directory. In these, writes succeed and are lost later: the unit has PrivateTmp.
	if dir := s.systemDirOf(path, "/tmp", "/var/tmp", "/dev", "/proc"); dir != "" {
		return fmt.Errorf("files in %s do not last. %s", dir, elsewhere)
	}
	if disk.PathWithin(path, s.place.DataDir) || disk.PathWithin(path, s.place.PKIDir) {
		return errors.New("it is inside one of the server's own directories. " + elsewhere)
	}
	if err := p.at.MountCheck("", s.place.DataDir)(); err != nil {
		return err
	}
	var probe func(dir string) error
	existing := disk.NearestExisting(path)
	if p.witness {
		probe = func(dir string) error { return witness.Probe(ctx, witness.NewDir(dir)) }
		if s.place.UnderSystemd && !disk.OnDifferentMounts(existing, disk.NearestExisting(s.place.StateDir)) {
			s.p.Warn(path, "the witness is on the disk of the data. It belongs on a share that both machines mount")
		}
	}
	if err := s.checkReach(path); err != nil {
		return err
	}
	if existing != path {
		return mayCreateIn(existing, probe)
	}
	err := s.service.act(func() error { return mayCreateIn(path, probe) })
	if errors.Is(err, fs.ErrPermission) {
		return s.explainDenial(path, "write to")
	}
	return err
}

// warnOfBackupDisk says now what keelson status would say about the disk of the backup.
func (s *setup) warnOfBackupDisk() {
	at := s.backupPlace().at
	d := audit.Disk{Dir: at.Dir(), CheckMount: at.MountCheck("", s.place.DataDir)}
	if s.opts.Datastore == "" {
		d.DataDirs = []string{s.place.DataDir}
	}
	for _, c := range d.Look() {
		s.p.Warn("--backup-to", c.Text)
	}
}

// checkReach proves that the service can enter a directory, or its nearest parent that exists.
func (s *setup) checkReach(dir string) error {
	dir = disk.NearestExisting(dir)
	err := s.service.act(func() error {
		_, err := os.Stat(dir + "/.")
		return err
	})
	if errors.Is(err, fs.ErrPermission) {
		return s.explainDenial(dir, "enter")
	}
	return err
}

func (s *setup) explainDenial(dir, verb string) error {
	info, err := os.Stat(dir)
	if err != nil {
		return fmt.Errorf("%v may not %s it: %w. Export a share with no_root_squash", s.service, verb, err)
	}
	owner := account{uid: int(info.Sys().(*syscall.Stat_t).Uid)}
	text := fmt.Sprintf("%v may not %s %s, which belongs to %v and has the mode %#o. ", s.service, verb, dir, owner, info.Mode().Perm())
	switch owner.uid {
	case s.service.uid:
		return errors.New(text + "Check its permissions, and those of the directories above it")
	case 0:
		return errors.New(text + "Give that user access to it, and execute permission on its parent directories. keelson init creates a missing directory with the right owner")
	}
	return errors.New(text + "Machines that share a directory need the same user ID for the service: change it on this machine, with usermod --uid")
}

// mayCreateIn creates a temporary directory, calls probe with it unless that is nil, and removes it.
func mayCreateIn(dir string, probe func(dir string) error) error {
	temp, err := os.MkdirTemp(dir, ".keelson-probe-")
	if err != nil {
		return err
	}
	if probe != nil {
		err = probe(temp)
	}
	return errors.Join(err, os.RemoveAll(temp))
}

// openAsService calls fn with a place, as the service would open it.
func (s *setup) openAsService(p place, fn func(destination.Target) error) error {
	return s.service.act(func() error {
		opened, err := s.asService(p).Open()
		if err != nil {
			return err
		}
		return fn(opened)
	})
}

// asService returns the destination of a place with the service's variables.
func (s *setup) asService(p place) destination.Destination { return p.at.WithGetenv(s.launch.Getenv) }

func (s *setup) checkBucket(ctx context.Context, p place) error {
	for _, name := range []string{"HTTPS_PROXY", "https_proxy", "SSL_CERT_FILE", "SSL_CERT_DIR"} {
		if s.place.UnderSystemd && s.p.Getenv(name) != "" && s.launch.Getenv(name) == "" {
			s.p.Warn(name, "the service lacks this variable, so it may fail to reach "+p.at.String()+". Set the variable with: systemctl edit keelson")
		}
	}
	return s.openAsService(p, func(bucket destination.Target) error {
		probe := "keelson-probe-" + rand.Text()
		if err := destination.ListObjects(ctx, bucket, probe, func(string, int64) {}); err != nil {
			return err
		}
		switch {
		case s.dryRun:
			s.p.Note(fmt.Sprintf("The service can list %v. A dry run does not try to write there.", p))
			return nil
		case p.witness:
			records, err := witness.Open(s.asService(p))
			if err != nil {
				return err
			}
			return witness.NewFitness(records).Renew(ctx)
		}
		if err := bucket.PutObject(ctx, probe, []byte("keelson has tested that it can write here\n")); err != nil {
			return err
		}
		if err := bucket.RemoveObject(ctx, probe); err != nil {
			s.p.Warn(p.at.String(), "the object "+probe+" stays there, and old backups may stay too: "+err.Error())
		}
		return nil
	})
}

// listBackups calls fn with the catalog of the place for backups, unless there is no such place.
func (s *setup) listBackups(ctx context.Context, fn func(context.Context, destination.Target, *archive.Catalog) error) error {
	p := s.backupPlace()
	if p.isMissing() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, placeTime)
	defer cancel()
	err := s.openAsService(p, func(opened destination.Target) error {
		catalog, err := archive.List(ctx, opened)
		if err != nil {
			return err
		}
		return fn(ctx, opened, catalog)
	})
	switch {
	case errors.Is(err, restore.ErrInUse):
		return fmt.Errorf("%v is in use: %w. To add this machine to that cluster, or to replace one of its machines, run keelson member invite "+
			"on a member, and keelson join here. For a store of its own, give another destination as --backup-to", p, err)
	case err != nil:
		return fmt.Errorf("%v cannot be read: %w", p, err)
	}
	return nil
}

// hasBackup reports whether the place for backups holds one of any kind, or the rest of one.
func (s *setup) hasBackup(ctx context.Context) (found bool, err error) {
	err = s.listBackups(ctx, func(ctx context.Context, opened destination.Target, catalog *archive.Catalog) error {
		snapshots, err := source.Snapshots(ctx, opened)
		found = len(catalog.Stores)+len(catalog.Strays)+len(snapshots) > 0
		return err
	})
	return found, err
}

const staysOff = "No machine of the old cluster may run again."

// takeOverBackup returns the highest revision in the place for backups, or 0. It refuses a place that another server still writes to.
func (s *setup) takeOverBackup(ctx context.Context) (reached int64, err error) {
	var quiet time.Duration
	watches := map[archive.StoreID]*restore.Watch{}
	look := func(ctx context.Context, _ destination.Target, catalog *archive.Catalog) (err error) {
		for _, store := range catalog.Stores {
			w := cmp.Or(watches[store.ID], &restore.Watch{Interval: s.opts.BackupContinuous, Machine: s.p.Machine})
			if err := w.Check(ctx, store); err != nil && !errors.Is(err, restore.ErrWatching) {
				return err
			}
			watches[store.ID], quiet = w, max(quiet, w.Quiet)
			s.keepRetention(store)
		}
		reached, err = source.ReachedIn(ctx, catalog)
		return err
	}
	err = s.listBackups(ctx, look)
	if err != nil || reached == 0 {
		return 0, err
	}
	p := s.backupPlace()
	s.p.Note(fmt.Sprintf("%s holds a backup already, which reaches revision %d. %s", p.at, reached, staysOff))
	if s.dryRun || quiet == 0 {
		return reached, nil
	}
	s.p.Note(fmt.Sprintf("Watching it for %v, to see whether a server still writes to it.", quiet))
	wait.Sleep(ctx, quiet)
	err = s.listBackups(ctx, look)
	return reached, cmp.Or(ctx.Err(), err)
}
