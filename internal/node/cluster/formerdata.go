package cluster

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
)

// This file keeps the data of a removed member, for a server with --peers. A note in the member directory says that the data are those
// of a former member. The note moves aside together with that directory, which is the last step. So a crash leaves no half of a store.

const (
	removedText = "This member was removed from its cluster. With --peers the server sets these data aside when it joins again.\n"
	asideSuffix = selfmanage.AsideSuffix
)

func memberDir(o Dirs) string { return filepath.Dir(datastore.DatabaseIn(o.DataDir)) }

func noteRemoval(o Dirs) error {
	if err := writeDurably(filepath.Join(memberDir(o), datastore.Removed), removedText); err != nil {
		return fmt.Errorf("note that this member was removed: %w", err)
	}
	return nil
}

// IsFormer reports whether the data directory has the data of a member that knows of its removal.
func IsFormer(o Dirs) (bool, error) {
	return exists(filepath.Join(memberDir(o), datastore.Removed))
}

func exists(path string) (bool, error) {
	_, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

// checkNotes refuses a start without --peers on data that must not be served.
func (c *Cluster) checkNotes() error {
	why, err := datastore.WhyWithheld(c.flags.DataDir)
	if why == "" || c.flags.ForceNewCluster {
		return err
	}
	return fmt.Errorf("%s. Start it with --peers again, or replace it as docs/every-day/members.md says. "+
		"To make a cluster of its own from these data, stop the other members, and start it once with --force-new-cluster", why)
}

// storeMoves returns the old and new paths that give a suffix to a member's store. The member directory comes last.
func storeMoves(o Dirs, suffix string) (moves [][2]string) {
	if o.WALDir != "" {
		for _, part := range append([]string{""}, datastore.RaftSuffixes()...) {
			moves = append(moves, [2]string{o.raftDir() + part, o.raftDir() + suffix + part})
		}
	}
	return append(moves, [2]string{memberDir(o), memberDir(o) + suffix})
}

// setAside renames a former member's directories. It replaces those of an earlier removal, so that they cannot fill the disk.
func setAside(o Dirs) error {
	if former, _ := IsFormer(o); !former { // a damaged member has no note yet
		if err := noteRemoval(o); err != nil {
			return err
		}
	}
	for _, move := range storeMoves(o, asideSuffix) {
		if err := moveAway(move[0], move[1]); err != nil {
			return fmt.Errorf("set the old data aside: %w", err)
		}
	}
	return nil
}

// discard deletes the store of a member that never got an entry. After a crash in between, the server is former or empty.
func discard(o Dirs) error {
	if err := noteRemoval(o); err != nil {
		return err
	}
	for _, move := range storeMoves(o, ".discarded") {
		if err := errors.Join(moveAway(move[0], move[1]), os.RemoveAll(move[1])); err != nil {
			return fmt.Errorf("discard the empty store: %w", err)
		}
	}
	return nil
}

// moveAway renames dir, if it exists, and replaces what has the new name.
func moveAway(dir, to string) error {
	if there, err := exists(dir); !there {
		return err
	}
	if err := os.RemoveAll(to); err != nil {
		return err
	}
	if err := disk.RenameFile(dir, to); err != nil {
		return err
	}
	return syncdir.Sync(filepath.Dir(dir))
}
