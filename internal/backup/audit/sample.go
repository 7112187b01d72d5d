package audit

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A check finds damaged files only as far as a few reads can. keelson backup verify reads everything, and marks what is damaged.

// budget limits the reads of one question. Of a file above wholeBytes only the start and the length are checked.
type budget struct {
	files      int
	wholeBytes int64
}

var (
	objectsInDir      = budget{512, 4 << 20}
	objectsInBucket   = budget{96, 32 << 10}
	snapshotsInDir    = budget{8, 256 << 20}
	snapshotsInBucket = budget{3, 512 << 10}
)

const (
	// sampleTime ends the reads, so that a slow link does not use up the question's time.
	sampleTime    = time.Second
	parallelReads = 8
	// olderSnapshotBytes leaves that time to the snapshot that a restore would choose.
	olderSnapshotBytes = 16 << 20
)

// fileID is a hash of a file's name.
type fileID uint64

func idOf(name string) fileID { return fileID(xxhash.Sum64String(name)) }

// file is a snapshot, or an object of a continuous backup.
type file struct {
	id   fileID
	size int64
	// marked is set if keelson backup verify has marked the file as damaged, or an operator has accepted its damage.
	marked bool
	// needed is set if a plain restore reads the file.
	needed bool
	// check reads the file, or only its start if it is larger than wholeBytes.
	check func(ctx context.Context, wholeBytes int64) error
}

type fileState struct {
	size int64
	read int // Auditor.samples at the last read
}

func (v inventory) damaged(name string) bool { return slices.Contains(v.Damaged, idOf(name)) }

// addDamaged forgets the oldest entry of a full list.
func (v *inventory) addDamaged(id fileID) {
	if !slices.Contains(v.Damaged, id) {
		v.Damaged = append(v.Damaged[max(len(v.Damaged)+1-maxItems, 0):], id)
	}
}

// compareSizes takes the files of a listing. A file never changes, so one with a new size is damaged until a read proves it intact.
func (a *Auditor) compareSizes(files []file) {
	states := make(map[fileID]*fileState, len(files))
	for _, f := range files {
		if f.marked {
			a.inventory.addDamaged(f.id)
		}
		s := cmp.Or(a.files[f.id], &fileState{size: f.size})
		newAndEmpty := f.size == 0 && a.files[f.id] == nil
		if s.size != f.size || newAndEmpty {
			a.inventory.addDamaged(f.id)
			*s = fileState{size: f.size}
		}
		states[f.id] = s
	}
	a.files = states
	a.inventory.Damaged = slices.DeleteFunc(a.inventory.Damaged, func(id fileID) bool { return states[id] == nil })
}

// sample reads some of the files that compareSizes has seen. Needed ones come first, and then those that have waited longest.
// It returns an error if a needed file cannot be read. That is errChanged if the file is gone, as after a merge.
func (a *Auditor) sample(ctx context.Context, files []file, b budget) (failed error) {
	a.samples++
	// A short read may miss the damage that keelson backup verify has found, so it must not clear a marked file.
	files = slices.DeleteFunc(files, func(f file) bool { return f.marked })
	slices.SortStableFunc(files, func(x, y file) int {
		return cmp.Or(cmp.Compare(a.priority(x), a.priority(y)), cmp.Compare(a.files[x.id].read, a.files[y.id].read))
	})
	files = files[:min(len(files), b.files)]
	for i, err := range readAll(ctx, files, b.wholeBytes) {
		f := files[i]
		switch {
		case errors.Is(err, errUnread):
			continue
		case err == nil:
			a.inventory.Damaged = slices.DeleteFunc(a.inventory.Damaged, func(id fileID) bool { return id == f.id })
		case errors.Is(err, fs.ErrNotExist):
			if f.needed {
				failed = cmp.Or[error](failed, errChanged)
			}
		case archive.IsBad(err), errors.Is(err, backup.ErrAltered), errors.Is(err, etcdfile.ErrHash):
			a.inventory.addDamaged(f.id)
		case f.needed || a.of == mvcc.ContinuousBackup: // a lifecycle rule may have archived an old snapshot
			failed = err
			continue
		}
		a.files[f.id].read = a.samples
	}
	return failed
}

// priority ranks the files for a sample. The lowest rank is read first.
func (a *Auditor) priority(f file) int {
	const needed, mayBeBack, other = 0, 1, 2
	switch {
	case f.needed:
		return needed
	case a.inventory.Loss != 0 && slices.Contains(a.inventory.Damaged, f.id):
		return mayBeBack // an operator may have put an intact copy back
	}
	return other
}

var errUnread = errors.New("the time for reading is up")

// readAll checks files for sampleTime, or large ones for half of the time that is left.
// The first has all the time of ctx, so a destination that serves no reads is noticed.
func readAll(ctx context.Context, files []file, wholeBytes int64) []error {
	limit := sampleTime
	if deadline, ok := ctx.Deadline(); ok && wholeBytes > olderSnapshotBytes {
		limit = max(limit, time.Until(deadline)/2)
	}
	brief, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	errs := make([]error, len(files))
	var g errgroup.Group
	g.SetLimit(parallelReads)
	for i, f := range files {
		errs[i] = errUnread
		g.Go(contain.Task(ctx, func() error {
			if err := f.check(brief, wholeBytes); brief.Err() == nil {
				errs[i] = err
			} else if i == 0 {
				errs[i] = cmp.Or(f.check(ctx, 0), errUnread)
			}
			return nil
		}))
	}
	_ = g.Wait() // only a panic is an error, and contain reports it
	return errs
}

// checkSnapshot returns backup.ErrAltered or etcdfile.ErrHash if a snapshot is damaged.
func checkSnapshot(ctx context.Context, place destination.Target, b destination.Snapshot, wholeBytes int64) error {
	const (
		startBytes = 64 << 10 // covers the header of age
		sector     = 512
		// bbolt's magic number follows the header of the first page.
		magicAt, magic = 16, 0xED0CDAED
	)
	// A plain snapshot has whole pages, and then its SHA-256.
	cutOff := !b.Encrypted && b.Size%sector != sha256.Size
	if b.Size < sector || cutOff {
		return backup.ErrAltered
	}
	if b.Size <= wholeBytes && !b.Encrypted {
		stored, err := place.Open(ctx, b.Name())
		if err != nil {
			return err
		}
		defer stored.Close()
		return etcdfile.VerifyHash(stored)
	}
	switch start, err := place.ReadObject(ctx, b.Name(), 0, min(startBytes, b.Size)); {
	case err != nil:
		return err
	case b.Encrypted:
		return backup.CheckEncrypted(io.MultiReader(bytes.NewReader(start), io.LimitReader(filler{}, b.Size-int64(len(start)))))
	case len(start) < sector || binary.NativeEndian.Uint32(start[magicAt:]) != magic:
		return backup.ErrAltered
	}
	return nil
}

// checkSum returns backup.ErrAltered if a snapshot's SHA-256 is not the wanted one.
func checkSum(ctx context.Context, place destination.Target, b destination.Snapshot, want []byte) error {
	stored, err := place.Open(ctx, b.Name())
	if err != nil {
		return err
	}
	defer stored.Close()
	sum := sha256.New()
	if _, err := io.Copy(sum, stored); err != nil || bytes.Equal(sum.Sum(nil), want) {
		return err
	}
	return backup.ErrAltered
}

// filler stands for bytes of which only the number matters.
type filler struct{}

func (filler) Read(b []byte) (int, error) { return len(b), nil }
