package takeover

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file keeps a takeover, and the copy in kine's file, from taking the space that the store needs (rule FS2 of package mounts).

const (
	// workingBytes is what a store needs beside its database and its reserve, at most: two segments of the Raft log.
	workingBytes = 16 << 20
	// smallUpdate is not worth holding back.
	smallUpdate = 1 << 20
)

func sizeOf(path string) int64 {
	info, err := os.Stat(path)
	if err != nil {
		return 0
	}
	return info.Size()
}

// hasRoom reports whether a store still takes new data after so many bytes were written beside it.
func hasRoom(dataDir string, bytes int64) bool {
	space := mounts.SpaceOf(filepath.Dir(dataDir))
	space.Free -= bytes
	return space.Free > 0 && !space.InReserve(sizeOf(datadir.Database.In(dataDir)))
}

// checkRoomToWork returns an error unless a new store can take writes, and can write its live keys into kine's file.
func (s *tableAndStore) checkRoomToWork(draft string) error {
	store := sizeOf(datadir.Database.In(draft))
	need := min(store, workingBytes)
	if !s.FileOff {
		need += s.liveBytes
	}
	if s.liveBytes == 0 || hasRoom(draft, need) {
		return nil
	}
	const mib = 1 << 20
	return fmt.Errorf("the disk of %s has room for a copy, but too little to work. The data stays with kine. Keelson needs about %d MiB of free space",
		s.File, (store+store/3+need)/mib+1)
}

// checkRoomToUpdate returns an error if the file must not get so many bytes. They pass through its WAL, and reused of them fit into it.
func (s *tableAndStore) checkRoomToUpdate(bytes, reused int64) error {
	if bytes+sizeOf(s.File+"-wal") < smallUpdate || hasRoom(s.dataDir(), bytes+max(bytes-reused, 0)) {
		return nil
	}
	return mounts.ErrReserve
}
