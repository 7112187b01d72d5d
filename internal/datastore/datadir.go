package datastore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/server/config"
)

// databaseName is the name of the database file in <data directory>/member.
const databaseName = "keelson.db"

// Restoring is the name of a restore's work directory, inside the data directory or the --wal-dir.
const Restoring = "restoring"

// Catalog is the name of the directory with the list of stores, in the data directory of "keelson host".
const Catalog = "catalog"

// Repairing is the name of a file in <data directory>/member. It exists while a repair exchanges the store's files.
const Repairing = "repairing"

// DatabaseIn returns the path of the database in a data directory. It makes no checks.
func DatabaseIn(dataDir string) string { return filepath.Join(dataDir, "member", databaseName) }

// DatabasePath returns the path of the database and creates the directory for that file.
// It refuses a data directory that holds etcd's data or an unfinished restore.
func DatabasePath(dataDir string) (string, error) {
	path, err := findDatabase(dataDir)
	if err != nil {
		return "", err
	}
	dir := filepath.Dir(path)
	if err := syncdir.MkdirAll(dir); err != nil {
		return "", fmt.Errorf("make the data directory: %w", err)
	}
	// Check again, because a restore may have begun meanwhile. The server and the restore each create their own directory first,
	// and then look for the other's directory. So at least one of the two processes notices the conflict.
	if err := checkNotRestoring(dataDir); err != nil {
		_ = os.Remove(dir) // removes the directory only if it is empty
		return "", err
	}
	if _, err := os.Stat(path); err != nil {
		syncdir.Parents(dir)
	}
	return path, nil
}

// findDatabase is like DatabasePath, but creates nothing.
func findDatabase(dataDir string) (string, error) {
	if err := CheckForeign(dataDir); err != nil {
		return "", err
	}
	if err := checkNotRestoring(dataDir); err != nil {
		return "", err
	}
	return DatabaseIn(dataDir), nil
}

// CheckForeign returns an error if the directory holds data that a server must not start on: etcd's, kine's, or those of a repair.
func CheckForeign(dataDir string) error {
	dir := filepath.Join(dataDir, "member")
	if _, err := os.Lstat(filepath.Join(dir, Repairing)); err == nil {
		return fmt.Errorf("a repair of the data directory %s is running or was interrupted: wait for it, or run keelson repair --apply again", dataDir)
	}
	if _, err := os.Stat(filepath.Join(dir, databaseName)); err != nil {
		if err := CheckNotHost(dataDir); err != nil {
			return err
		}
		if taken := filepath.Join(dataDir, "state.db.keelson"); isDir(taken) {
			return fmt.Errorf("%s is kine's directory: Keelson's data directory is %s", dataDir, taken)
		}
		// When older kubeadm versions restore a backup of the data directory, they put it one directory level too deep.
		nested := filepath.Join(dataDir, "etcd", "member")
		if _, err := os.Stat(filepath.Join(nested, databaseName)); err == nil {
			return fmt.Errorf("the data directory has no store, but %s has one: move that directory to %s, or move it away to begin with an empty store", nested, dir)
		}
	}
	for _, foreign := range []string{"snap", "wal"} {
		if isDir(filepath.Join(dir, foreign)) {
			if _, err := os.Stat(filepath.Join(dir, databaseName)); err == nil {
				return fmt.Errorf("the data directory %s holds data of Keelson (%s) and of an etcd (%s), which must have been started on it later: decide which data you need, and move the others away", dataDir, filepath.Join("member", databaseName), filepath.Join("member", foreign))
			}
			return fmt.Errorf("the data directory %s holds the data of an etcd (%s): choose another --data-dir, or restore a snapshot of it (keelson restore --from FILE)", dataDir, filepath.Join("member", foreign))
		}
	}
	return nil
}

// CheckNotHost returns an error for the data directory of "keelson host".
func CheckNotHost(dataDir string) error {
	if isDir(filepath.Join(dataDir, Catalog)) && isDir(filepath.Join(dataDir, "stores")) {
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
	if _, err := os.Stat(filepath.Join(dataDir, "member", databaseName)); err == nil {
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
	f, err := os.OpenFile(filepath.Join(dataDir, "member", "snap"), os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	if err != nil {
		return err
	}
	_, err = f.WriteString(guardText)
	return errors.Join(err, f.Close(), syncdir.Sync(filepath.Dir(f.Name())))
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// RaftDir returns the directory for the Raft log of a new store. Use FindRaftDir for an existing store.
func RaftDir(o config.Options) string {
	dir := filepath.Join(o.DataDir, "member")
	if o.WALDir != "" {
		dir = o.WALDir
	}
	return filepath.Join(dir, "raft")
}

// FindRaftDir returns the directory of an existing store's Raft log. Usually that is RaftDir(o). The exception is a store that was
// created without a Raft log and got one later: its Raft log is in the data directory, even if --wal-dir is set.
// Such a store ignores --wal-dir because it has never used that directory, which might be on a temporary disk.
func FindRaftDir(o config.Options) (string, error) {
	dir := RaftDir(o)
	there, err := raft.HasRaftLog(dir)
	if err != nil || there || o.WALDir == "" {
		return dir, err
	}
	o.WALDir = ""
	if there, err = raft.HasRaftLog(RaftDir(o)); there {
		dir = RaftDir(o)
	}
	return dir, err
}
