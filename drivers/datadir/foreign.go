package datadir

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
)

// DatabasePath returns the path of the database and creates the directory for that file.
// It refuses a data directory that holds etcd's data or an unfinished restore.
func DatabasePath(dataDir string) (string, error) {
	path, err := FindDatabase(dataDir)
	if err != nil {
		return "", err
	}
	dir := filepath.Dir(path)
	if err := disk.MkdirAllSynced(dir); err != nil {
		return "", fmt.Errorf("make the data directory: %w", err)
	}
	// Check again, because a restore may have begun meanwhile. The server and the restore each create their own directory first,
	// and then look for the other's directory. So at least one of the two processes notices the conflict.
	if err := checkNotRestoring(dataDir); err != nil {
		_ = os.Remove(dir) // removes the directory only if it is empty
		return "", err
	}
	return path, nil
}

// FindDatabase is like DatabasePath, but creates nothing.
func FindDatabase(dataDir string) (string, error) {
	if err := cmp.Or(CheckForeign(dataDir), checkNotRestoring(dataDir)); err != nil {
		return "", err
	}
	return Database.In(dataDir), nil
}

// CheckForeign returns an error if the directory holds data that a server must not start on: etcd's, kine's, or those of a repair.
func CheckForeign(dataDir string) error {
	dir := MemberDir(dataDir)
	if _, err := os.Lstat(Repairing.In(dataDir)); err == nil {
		return fmt.Errorf("a repair of the data directory %s is running or was interrupted: wait for it, or run keelson repair --apply again", dataDir)
	}
	if _, err := os.Stat(Database.In(dataDir)); err != nil {
		if err := CheckNotHost(dataDir); err != nil {
			return err
		}
		if taken := filepath.Join(dataDir, takenOver); isDir(taken) {
			return fmt.Errorf("%s is kine's directory: Keelson's data directory is %s", dataDir, taken)
		}
		// When older kubeadm versions restore a backup of the data directory, they put it one directory level too deep.
		nested := filepath.Join(dataDir, "etcd", Member)
		if _, err := os.Stat(filepath.Join(nested, Database.name)); err == nil {
			return fmt.Errorf("the data directory has no store, but %s has one: move that directory to %s, or move it away to begin with an empty store", nested, dir)
		}
	}
	for _, foreign := range []string{"snap", "wal"} {
		if isDir(filepath.Join(dir, foreign)) {
			if _, err := os.Stat(Database.In(dataDir)); err == nil {
				return fmt.Errorf("the data directory %s holds data of Keelson (%s) and of an etcd (%s), which must have been started on it later: decide which data you need, and move the other data away", dataDir, Database.In(""), filepath.Join(Member, foreign))
			}
			return fmt.Errorf("the data directory %s holds the data of an etcd (%s): choose another --data-dir, or restore a snapshot of it (keelson restore --from FILE)", dataDir, filepath.Join(Member, foreign))
		}
	}
	return nil
}

// CheckNotHost returns an error for the data directory of "keelson host".
func CheckNotHost(dataDir string) error {
	if isDir(filepath.Join(dataDir, Catalog)) && isDir(filepath.Join(dataDir, Stores)) {
		return fmt.Errorf(`%s is the data directory of a host: run keelson host, or suspend one store and give the --data-dir that "keelson store show NAME" prints`, dataDir)
	}
	return nil
}

// NoStore returns the error for a directory in which a command has found no store.
func NoStore(dataDir string, cause error) error {
	if err := CheckNotHost(dataDir); err != nil {
		return err
	}
	return fmt.Errorf("there is no store under %s: %w", dataDir, cause)
}

// checkNotRestoring returns an error during an unfinished restore. A restore counts as finished once the database is in place.
func checkNotRestoring(dataDir string) error {
	if _, err := os.Stat(Database.In(dataDir)); err == nil {
		return nil
	}
	work := filepath.Join(dataDir, Restoring)
	switch _, err := os.Lstat(work); {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("read the data directory: %w", err)
	}
	return fmt.Errorf("a restore to the data directory %s is running or was interrupted: wait for it, or restore again (keelson restore, --restore-if-empty), or remove %s to begin with an empty store", dataDir, work)
}

const guardText = `The data in this directory are Keelson's, in keelson.db. An etcd that is started here would begin with an empty store:
this file is where it wants a directory, so it does not start. To go back to etcd see "keelson migrate --help".
`

// Guard keeps etcd from starting with an empty store in this directory, for example after a rollback of the container image.
// At startup, etcd first creates the directory member/snap. This function creates a regular file with that name, so etcd fails.
func Guard(dataDir string) error {
	f, err := owner.OpenFile(etcdGuard.In(dataDir), os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	if err != nil {
		return err
	}
	_, err = f.WriteString(guardText)
	return errors.Join(err, f.Close(), disk.SyncDirectory(filepath.Dir(f.Name())))
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// KineSuffix is appended to the path of kine's file to get that of the data directory which a takeover makes.
const KineSuffix = ".keelson"

// takenOver is that directory for kine's usual file.
const takenOver = "state.db" + KineSuffix
