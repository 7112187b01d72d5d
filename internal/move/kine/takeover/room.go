package takeover

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file keeps a takeover, and the copy in kine's file, from taking the space that the store needs.
// A store refuses new data once the free space falls into its reserve.

const (
	// workingBytes is what a store needs beside its database and its reserve: two segments of the Raft log.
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
	if s.liveBytes == 0 || hasRoom(draft, s.roomToWork(s.liveBytes)) {
		return nil
	}
	return s.errNoRoom(sizeOf(datadir.Database.In(draft)), s.liveBytes)
}

func (s *tableAndStore) roomToWork(live int64) int64 {
	if s.FileOff {
		return workingBytes
	}
	return workingBytes + max(updateBytes(live, 0)-sizeOf(s.File), 0) // kine's rows give their space back first
}

// roomForRows returns how many bytes of rows the copy may take. In the worst case, half of each page of the store stays empty.
func (s *tableAndStore) roomForRows() int64 {
	if s.File == "" {
		return math.MaxInt64
	}
	return (mounts.SpaceOf(filepath.Dir(s.File)).Free - s.roomToWork(s.liveBytes)) * 3 / 8 // a quarter is for the reserve
}

// explainFull says how much space a takeover needs whose copy has filled the disk.
func (s *tableAndStore) explainFull(err error) error {
	if !errors.Is(err, drivers.ErrNoSpace) && !kinetable.IsFull(err) {
		return err
	}
	return s.errNoRoom(s.liveBytes*8/5, s.liveBytes) // half of each page may stay empty
}

func (s *tableAndStore) errNoRoom(store, live int64) error {
	const mib = 1 << 20
	wal := sizeOf(s.File + "-wal") // it is still there only if SQLite had no room to move it into the file
	return fmt.Errorf("the disk of %s has too little room for a copy of the live keys and for work. The data stays with kine. Keelson needs about %d MiB of free space",
		s.File, (wal+store+store/3+s.roomToWork(live))/mib+1)
}

// updateBytes returns the space that an update needs. Its bytes pass through the WAL, and so many of them fit into the file as it is.
func updateBytes(bytes, reused int64) int64 { return bytes + max(bytes-reused, 0) }

// checkRoomToUpdate returns an error if the file must not get so many bytes. The arguments are those of updateBytes.
func (s *tableAndStore) checkRoomToUpdate(bytes, reused int64) error {
	if bytes+sizeOf(s.File+"-wal") < smallUpdate || hasRoom(s.dataDir(), updateBytes(bytes, reused)) {
		return nil
	}
	return mounts.ErrReserve
}
