// Package datadir owns the data directory. It knows where each file lies, and what becomes of it when the data are set aside, repaired
// or restored. Inspect reads a directory, and WriteFile writes a file into it.
//
// The package must not know the flags, or what a file contains.
package datadir

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
)

// These names are directly in a data directory.
const (
	// Member has all files of a store, unless --wal-dir takes the Raft log. A restore replaces it as a whole.
	Member = "member"
	// Restoring is the name of a restore's work directory, inside the data directory or the --wal-dir.
	Restoring = "restoring"
	// Adopting is the work directory while etcd's data are converted, and AdoptedFrom keeps etcd's member directory afterwards.
	Adopting, AdoptedFrom = "adopting", "member.etcd"
	// Fixtures has the certificates of --auto-tls and --peer-auto-tls.
	Fixtures = "fixtures"
	// These belong to "keelson host": the list of stores, their data directories, and what the host knows of unloaded stores.
	Catalog, Stores, BackedUp, Findings, AdminSocket = "catalog", "stores", "backed-up", "conditions-v1.json", "admin.sock"
)

// AsideSuffix is added to the names of the directories that a former member sets aside.
const AsideSuffix = ".removed"

// Raft is the Raft log's directory, in Member or in the --wal-dir.
const Raft = "raft"

// The files of a store. They belong to its data: they hold under any flags, and are set aside together. A new meaning needs a new name.
var (
	Database = file(inMember, "keelson.db", repaired)
	Journal  = file(BesideDatabase, "-journal", repaired)
	_        = file(BesideDatabase, "-wal", repaired) // of SQLite schema 2
	_        = file(BesideDatabase, "-shm", repaired)

	oldRaftLog = file(BesideRaft, ".old", repaired|stray) // valid while RaftLog is missing
	RaftLog    = file(BesideRaft, "", repaired)
	Forcing    = file(BesideRaft, ".forcing", stray) // an unfinished --force-new-cluster
	Pact       = file(BesideRaft, ".pact", stray)    // see drivers/raft/PAIR.md
	Reserved   = file(BesideRaft, "/reserved-v1", withRaftLog)
	Committed  = file(BesideRaft, "/committed-v1", withRaftLog) // an entry that the Raft log must have

	Removed    = file(inMember, "removed", kept)      // marks the data of a former member
	Superseded = file(inMember, "superseded", kept)   // marks the data of a history that serves no more
	Recovering = file(inMember, "recovering", stray)  // keeps an accepted order to recover across a crash
	Alone      = file(inMember, "alone-v1", stray)    // marks the result of "keelson restore --alone", until the log has a wanted size
	Lineage    = file(inMember, "lineage-v1", stray)  // left by a restore of several members, for the first leader
	Unraised   = file(inMember, "unraised-v1", stray) // has the revision of a restore of several members, which lacks the clock's floor
	Lost       = file(inMember, "lost-v1", stray)     // marks a loss of acknowledged writes, until it is accepted
	Founded    = file(inMember, "founded-v1", stray)  // has the time at which a server with a peer port has begun without data
	Called     = file(inMember, "called-v1", stray)   // a member of an earlier store has called this server
	Repairing  = file(inMember, "repairing", kept)    // exists while a repair exchanges the store's files
	Notes      = file(inMember, "notes", kept)        // the forks of the history, and the URLs that were left behind
	Discovered = file(inMember, "discovered", kept)   // the result of discovery
	_          = file(inMember, "backed-up", kept)    // of the releases up to 0.6
	Suspects   = file(inMember, "suspects", kept)     // the positions of damaged entries, and when one was last healed
	etcdGuard  = file(inMember, "snap", kept)         // see Guard

	// These have the mount points of the backup's and the witness's directory. A server with --pki-dir keeps them there instead.
	BackupMount  = file(inMember, "backup-mount-v1", kept)
	WitnessMount = file(inMember, "witness-mount-v1", kept)

	// KineRecord says what the store has last written into kine's file. Release 0.5 has the other two files instead.
	KineRecord = file(inMember, "kine-record-v1", kept)
	KineNote   = file(inMember, "kine-note-v1", kept)
	KineAnchor = file(inMember, "kine-anchor", kept) // an empty file, which a copy of the directory cannot reproduce
)

// An Anchor says what the name of a File is added to.
type Anchor int

const (
	inMember Anchor = iota
	BesideDatabase
	BesideRaft
)

// A fate says what becomes of a file.
type fate int

const (
	// kept: the file stays through a repair, and goes only with its member directory.
	kept fate = 1 << iota
	// repaired: a repair moves the file into its folder for the damaged files.
	repaired
	// stray: the file must never reach the next store in the same directories. It is removed when the database and the Raft log are gone.
	stray
	// withRaftLog: the file lies in the Raft log's directory, and shares its fate.
	withRaftLog
)

// File is a row of the table above.
type File struct {
	place Anchor
	name  string
	fate  fate
}

var table []File

func file(place Anchor, name string, fate fate) File {
	table = append(table, File{place, name, fate})
	return table[len(table)-1]
}

// In returns the path of a file of the member directory. It makes no checks.
func (f File) In(dataDir string) string { return filepath.Join(dataDir, Member, f.name) }

// Beside returns the path of a file whose name is added to the path of the database, or to that of the Raft log.
func (f File) Beside(path string) string { return path + f.name }

// Repaired returns the files of a place that a repair moves away, in that order.
func (p Anchor) Repaired() (files []File) {
	for _, f := range table {
		if f.place == p && f.fate&repaired != 0 {
			files = append(files, f)
		}
	}
	return files
}

// Dirs says where a member keeps its files. WALDir may be empty.
type Dirs struct{ DataDir, WALDir string }

// MemberDir returns the path of the member directory.
func MemberDir(dataDir string) string { return filepath.Join(dataDir, Member) }

// RaftDir returns the directory for the Raft log of a new store. Use FindRaftDir for an existing store.
func (d Dirs) RaftDir() string {
	if d.WALDir != "" {
		return filepath.Join(d.WALDir, Raft)
	}
	return filepath.Join(d.DataDir, Member, Raft)
}

func (d Dirs) path(f File, raftDir string) string {
	if f.place == BesideRaft {
		return f.Beside(raftDir)
	}
	return f.In(d.DataDir)
}

// Contents is what a start must know of a member's directories.
type Contents struct {
	Dirs
	// RaftPath is the result of FindRaftDir.
	RaftPath string
	// Files has the database, the Raft log and the notes on their state, as far as they exist. Its only stray file can be Called.
	Files []File
}

// Has reports whether Files has f.
func (c Contents) Has(f File) bool { return slices.Contains(c.Files, f) }

// Inspect looks at a member's directories, which may be missing. It changes nothing.
func (d Dirs) Inspect() (Contents, error) {
	c := Contents{Dirs: d}
	hasDatabase, err := Exists(Database.In(d.DataDir))
	if err != nil {
		return c, fmt.Errorf("read the data directory: %w", err)
	}
	var hasRaftLog bool
	if c.RaftPath, hasRaftLog, err = d.findRaftLog(); err != nil {
		return c, fmt.Errorf("look for the Raft log: %w", err)
	}
	if hasDatabase {
		c.Files = append(c.Files, Database)
	}
	if hasRaftLog {
		c.Files = append(c.Files, RaftLog)
	}
	for _, f := range []File{Removed, Superseded, Recovering, Alone, Forcing, Pact, Called} {
		there, err := Exists(d.path(f, c.RaftPath))
		if err != nil {
			return c, fmt.Errorf("read the data directory: %w", err)
		}
		// A note that has outlived its store must not steer the next one. Called is the exception: it is written without a store too.
		leftOver := !hasDatabase && !hasRaftLog && f.fate&stray != 0 && f != Called
		if there && !leftOver {
			c.Files = append(c.Files, f)
		}
	}
	return c, nil
}

// WhyWithheld says which note forbids serving the data as they are. It returns "" if none does.
func (c Contents) WhyWithheld() string {
	for _, note := range []struct {
		file    File
		meaning string
	}{
		{Removed, "was removed from its cluster"},
		{Recovering, "has not finished keelson member recover"},
		{Superseded, "is superseded: its cluster has continued without it, and their data has diverged"},
	} {
		if c.Has(note.file) {
			return fmt.Sprintf("%s says that this member %s", note.file.In(c.DataDir), note.meaning)
		}
	}
	return ""
}

// Exists reports whether a path exists. It fails if the path cannot be checked, so that unreadable data are not mistaken for an empty store.
func Exists(path string) (bool, error) {
	_, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

// HasRaftLog reports whether dir contains a Raft log.
func HasRaftLog(dir string) (bool, error) {
	if entries, err := os.ReadDir(dir); err == nil && len(entries) == 0 {
		return false, nil
	}
	there, err := Exists(dir)
	old, oldErr := Exists(oldRaftLog.Beside(dir))
	return there || old, cmp.Or(err, oldErr)
}

// FindRaftDir returns the directory of an existing store's Raft log. Usually that is RaftDir. The exception is a store that was
// created without a Raft log and got one later: its Raft log is in the data directory, even if --wal-dir is set.
// Such a store ignores --wal-dir because it has never used that directory, which might be on a temporary disk.
func (d Dirs) FindRaftDir() (string, error) {
	dir, _, err := d.findRaftLog()
	return dir, err
}

func (d Dirs) findRaftLog() (dir string, there bool, err error) {
	for _, dir := range []string{d.RaftDir(), Dirs{DataDir: d.DataDir}.RaftDir()} {
		if there, err := HasRaftLog(dir); there || err != nil {
			return dir, there, err
		}
	}
	return d.RaftDir(), false, nil
}
