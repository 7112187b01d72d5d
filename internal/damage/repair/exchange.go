package repair

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
)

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
		if err := errors.Join(owner.Mkdir(folder, 0o700), owned(folder, owner.Give(folder)), syncdir.Strict(filepath.Dir(folder))); err != nil {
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
	if err := errors.Join(syncdir.Strict(filepath.Dir(to)), syncdir.Strict(filepath.Dir(from))); err != nil || f.stepped == nil {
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
	if err := syncdir.Strict(filepath.Dir(kept)); err != nil {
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
