package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/owner"
)

// WriteFile replaces a file durably. After an error or a crash the file is the old or the new one. It gets the owner of its directory,
// because root may run a command. Two calls for one path must not overlap.
func WriteFile(path string, data []byte) error {
	draft := path + ".new"
	f, err := disk.OpenFile(draft, os.O_CREATE|os.O_RDWR|os.O_TRUNC|syscall.O_NOFOLLOW, 0o600)
	if err != nil {
		return err
	}
	_ = owner.Give(draft) // for a server and a library. A command has done it above, or warns
	_, err = f.WriteAt(data, 0)
	if err = errors.Join(err, f.Sync(), f.Close()); err == nil {
		err = disk.RenameFile(draft, path)
	}
	if err != nil {
		return err
	}
	return disk.SyncDirectory(filepath.Dir(path)) // the drivers refuse a store whose directories cannot be synced
}

// Remove removes a file for good. It also syncs if the file is missing, because the sync of an earlier call may have failed.
func Remove(path string) error {
	if err := disk.RemoveFile(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return disk.SyncStrictly(filepath.Dir(path))
}

// Rename renames a file or a directory durably.
func Rename(from, to string) error {
	if err := disk.RenameFile(from, to); err != nil {
		return err
	}
	return disk.SyncStrictly(filepath.Dir(filepath.Clean(to)))
}

// RemoveStrayFiles removes the side files of a store whose database and Raft log are both gone. Call it before a new store is made.
func (d Dirs) RemoveStrayFiles() error {
	c, err := d.Inspect()
	if err != nil || c.Has(Database) || c.Has(RaftLog) {
		return err
	}
	for _, f := range table {
		if there, _ := Exists(d.path(f, c.RaftPath)); there && f.fate&stray != 0 {
			if err := Remove(d.path(f, c.RaftPath)); err != nil {
				return fmt.Errorf("remove a file of an earlier store: %w", err)
			}
		}
	}
	return nil
}

const removedText = "This member was removed from its cluster. With --peers the server sets these data aside when it joins again.\n"

// NoteRemoval marks the data as those of a former member.
func (d Dirs) NoteRemoval() error {
	if there, _ := Exists(Removed.In(d.DataDir)); there {
		return nil
	}
	if err := writeMarker(Removed.In(d.DataDir), removedText); err != nil {
		return fmt.Errorf("note that this member was removed: %w", err)
	}
	return nil
}

// damagedLine begins the line that NoteDamage adds to the note Removed. The time, a space and the error follow.
const damagedLine = "version 1: the data was damaged: "

// NoteDamage is like NoteRemoval, for a member that gives up damaged data by itself. SetAside takes the note along.
func (d Dirs) NoteDamage(at time.Time, why string) error {
	if err := writeMarker(Removed.In(d.DataDir), removedText+damagedLine+at.UTC().Format(time.RFC3339)+" "+why+"\n"); err != nil {
		return fmt.Errorf("note that this member's data is damaged: %w", err)
	}
	return nil
}

// ReplacedDamage returns what NoteDamage has noted in the data that was last set aside. The time is zero if there is no such note.
func ReplacedDamage(dataDir string) (at time.Time, why string) {
	text, _ := os.ReadFile(filepath.Join(MemberDir(dataDir)+AsideSuffix, Removed.name)) // most members have none
	_, line, _ := strings.Cut(string(text), damagedLine)
	stamp, why, _ := strings.Cut(strings.TrimSpace(line), " ")
	at, _ = time.Parse(time.RFC3339, stamp)
	return at, why
}

// writeMarker writes a file that counts by its existence. Its text is only for people, and a full disk may still take an empty file.
func writeMarker(path, text string) error {
	if err := WriteFile(path, []byte(text)); err == nil {
		return nil
	}
	return WriteFile(path, nil)
}

// SetAside renames a former member's directories. It replaces those of an earlier removal, so that they cannot fill the disk.
func (d Dirs) SetAside() error {
	if _, err := d.moveStore(AsideSuffix); err != nil {
		return fmt.Errorf("set the old data aside: %w", err)
	}
	return nil
}

// Discard deletes the store of a member that never got an entry. After a crash in between, the server is former or empty.
func (d Dirs) Discard() error {
	moved, err := d.moveStore(".discarded")
	for _, path := range moved {
		err = errors.Join(err, os.RemoveAll(path))
	}
	if err != nil {
		return fmt.Errorf("discard the empty store: %w", err)
	}
	return nil
}

// moveStore gives a suffix to a member's store, and returns the new paths. The note Removed comes first. It moves together with the member
// directory, which is the last step. So a crash leaves no half of a store.
func (d Dirs) moveStore(suffix string) (moved []string, _ error) {
	if err := d.NoteRemoval(); err != nil {
		return nil, err
	}
	var from []string
	for _, f := range table {
		if d.WALDir != "" && f.place == BesideRaft && f.fate != withRaftLog {
			from = append(from, f.Beside(d.RaftDir()))
			moved = append(moved, f.Beside(d.RaftDir()+suffix))
		}
	}
	moved = append(moved, MemberDir(d.DataDir)+suffix)
	for i, path := range append(from, MemberDir(d.DataDir)) {
		there, err := Exists(path)
		if there {
			if err = os.RemoveAll(moved[i]); err == nil {
				err = Rename(path, moved[i])
			}
		} else if was, _ := Exists(moved[i]); was && err == nil {
			err = disk.SyncStrictly(filepath.Dir(path)) // an earlier attempt may have ended between its rename and its sync
		}
		if err != nil {
			return moved[:i], err
		}
	}
	return moved, nil
}

const lostText = "A start has found acknowledged writes missing from the Raft log. keelson member accept removes this file.\n"

// lostAfterFormat is version 1 of the line that LostAfter adds to the note.
const lostAfterFormat = "version 1: the writes followed revision %d\n"

// NoteLoss writes the note Lost beside a database. Earlier releases look only for its existence.
func NoteLoss(database string) error {
	return writeMarker(filepath.Join(filepath.Dir(database), Lost.name), lostText)
}

// LostAfter reports whether the note Lost exists, and returns the revision that the store had when the loss was found. The first call
// after NoteLoss records the given revision as that one.
func LostAfter(dataDir string, now int64) (revision int64, lost bool) {
	text, err := os.ReadFile(Lost.In(dataDir))
	if err != nil {
		return 0, false
	}
	if _, err := fmt.Sscanf(strings.TrimPrefix(string(text), lostText), lostAfterFormat, &revision); err == nil {
		return revision, true
	}
	_ = WriteFile(Lost.In(dataDir), fmt.Appendf([]byte(lostText), lostAfterFormat, now)) // otherwise the next start raises once more
	return now, true
}

// NoteUnraised writes the note Unraised.
func NoteUnraised(dataDir string, revision int64) error {
	return WriteFile(Unraised.In(dataDir), fmt.Appendln(nil, revision))
}

// UnraisedAt returns the revision in the note Unraised, or 0.
func UnraisedAt(dataDir string) (revision int64) {
	text, _ := os.ReadFile(Unraised.In(dataDir)) // most members have none
	_, _ = fmt.Sscan(string(text), &revision)
	return revision
}
