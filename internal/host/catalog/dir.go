package catalog

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
)

const (
	entrySuffix = ".store"
	draftName   = "draft"
)

var errClosed = errors.New("the catalog is closed")

// directory is a catalog in files. Only one host can have it open. It has a file NAME.store for each store. record.go has its format.
type directory struct {
	path    string
	listing atomic.Pointer[Listing]

	mu   wait.Mutex // held during a change
	lock *os.File   // nil after Close
	// sums has the hash of each file as this host has last read or written it. reviewAt is when they are compared again.
	sums     map[string][sha256.Size]byte
	reviewAt time.Time
	spares   int // the number of spare files
}

// OpenDir opens the catalog in a host's data directory, and creates it if it is missing. The error is drivers.ErrLocked
// if another host has it open.
func OpenDir(dir string) (Catalog, error) {
	d := &directory{path: filepath.Join(dir, datadir.Catalog), sums: map[string][sha256.Size]byte{}}
	err := disk.MkdirAllSynced(d.path)
	if err == nil {
		d.lock, err = os.OpenFile(filepath.Join(d.path, "lock"), os.O_CREATE|os.O_RDWR, 0o600)
	}
	if err != nil {
		return nil, fmt.Errorf("opening the catalog: %w", err)
	}
	switch err = syscall.Flock(int(d.lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); {
	case errors.Is(err, syscall.EWOULDBLOCK):
		err = fmt.Errorf("%w: another host uses %s. Stop it, or choose another --data-dir", drivers.ErrLocked, dir)
	case err != nil:
		err = fmt.Errorf("locking %s: %w", d.lock.Name(), err)
	default:
		err = d.load()
	}
	if err != nil {
		return nil, errors.Join(err, d.Close())
	}
	d.fillReserve()
	return d, nil
}

func (d *directory) load() error {
	// A host that was killed may have left a rename that is not durable yet.
	if err := disk.SyncStrictly(d.path); err != nil {
		return err
	}
	names, err := d.names()
	if err != nil {
		return err
	}
	l := &Listing{Version: 1, Stores: map[string]*Entry{}}
	for _, name := range names {
		if l.Stores[name], d.sums[name], err = readEntry(d.file(name), name); err != nil {
			return fmt.Errorf("the catalog's file %s cannot be used: %w", d.file(name), err)
		}
	}
	d.listing.Store(l)
	return nil
}

// names returns the stores that have a file.
func (d *directory) names() (names []string, _ error) {
	files, err := os.ReadDir(d.path)
	for _, file := range files {
		if name, ok := strings.CutSuffix(file.Name(), entrySuffix); ok && CheckName(name) == nil {
			names = append(names, name)
		}
	}
	return names, err
}

func (d *directory) file(name string) string { return filepath.Join(d.path, name+entrySuffix) }

func readEntry(path, name string) (s *Entry, sum [sha256.Size]byte, _ error) {
	data, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, syscall.EIO) { // a bad sector is damage too
		return nil, sum, err
	}
	s, err = decode(name, data)
	return s, sha256.Sum256(data), err
}

func (d *directory) Read(context.Context, int64) (*Listing, error) {
	_ = d.reviewIfDue() // the listing has the hold, and the next review writes it
	return d.listing.Load(), nil
}

func (d *directory) Epoch() string { return "" }

func (d *directory) Update(ctx context.Context, name string, change func(*Listing, time.Time) (*Entry, error)) (*Listing, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.lock == nil {
		return nil, errClosed
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	l := d.listing.Load()
	s, err := change(l, time.Now().UTC())
	if err != nil {
		return nil, err
	}
	if s != l.Stores[name] {
		if err := d.write(name, s); err != nil {
			return nil, fmt.Errorf("writing the catalog: %w", err)
		}
		l = l.With(name, s)
		d.listing.Store(l)
	}
	// Sync also without a change: the caller may be repeating a change whose sync failed.
	if err := disk.SyncStrictly(d.path); err != nil {
		return nil, fmt.Errorf("writing the catalog: %w", err)
	}
	d.fillReserve()
	return l, nil
}

// write replaces or removes an entry's file. The caller must sync the directory.
func (d *directory) write(name string, s *Entry) error {
	if s == nil {
		if err := os.Remove(d.file(name)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
		delete(d.sums, name)
		return nil
	}
	body, err := encode(name, s)
	if err != nil {
		return err
	}
	draft, err := d.writeDraft(s, body)
	if err != nil {
		return err
	}
	if err := disk.RenameFile(draft, d.file(name)); err != nil {
		return err
	}
	d.sums[name] = sha256.Sum256(body)
	return nil
}

func (d *directory) AwaitHosts(context.Context, int64) error { return nil }

func (d *directory) Close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	lock := d.lock
	d.lock = nil
	if lock == nil {
		return nil
	}
	var err error
	if d.listing.Load() != nil {
		err = d.hold(d.replaced()) // the next start would take a replaced file for the truth
	}
	return errors.Join(err, disk.Locked{File: lock}.Close())
}

// An operator may copy an old file into the catalog's directory while the host runs. The next start would take that file for the truth.
// So the host keeps comparing the files with what it has written, and holds a store whose file was replaced.

// reviewRest is the pause after a review, as a multiple of its duration. So a thousand files cost as little as one.
const reviewRest = 200

// reviewIfDue never waits for a change, because the host must go on reading its listing while the disk hangs.
func (d *directory) reviewIfDue() error {
	if !d.mu.TryLock() {
		return nil
	}
	defer d.mu.Unlock()
	began := time.Now()
	if d.lock == nil || began.Before(d.reviewAt) {
		return nil
	}
	replaced := d.replaced()
	d.reviewAt = time.Now().Add(min(reviewRest*time.Since(began), HostTTL))
	d.fillReserve()
	return d.hold(replaced)
}

// replaced returns the names whose files are not what this host has last read or written. The caller holds d.mu.
func (d *directory) replaced() (replaced []string) {
	names, err := d.names()
	if err != nil {
		return nil
	}
	all := maps.Clone(d.sums)
	for _, name := range names {
		all[name] = d.sums[name]
	}
	for name, sum := range all {
		data, err := os.ReadFile(d.file(name))
		removed := errors.Is(err, os.ErrNotExist)
		changed := err == nil && sha256.Sum256(data) != sum
		if removed || changed {
			replaced = append(replaced, name)
		}
	}
	return replaced
}

// hold reconciles the listing with replaced files. A damaged file may still be being copied, so the listing outranks it.
func (d *directory) hold(names []string) error {
	for _, name := range names {
		l := d.listing.Load()
		found, _, err := readEntry(d.file(name), name)
		seen := l.Stores[name]
		unreadable := err != nil && !errors.Is(err, os.ErrNotExist)
		if unreadable || found.damaged() || seen.damaged() {
			continue
		}
		next := reconcile(seen, found, time.Now().UTC())
		if next == found && (seen == nil || seen.WentBack == nil) {
			next = seen // nothing that matters differs, and the listing knows the retired locations better
		}
		if next != seen {
			d.listing.Store(l.With(name, next)) // the hold counts even if the disk refuses it
		}
		if err := errors.Join(d.write(name, next), disk.SyncStrictly(d.path)); err != nil {
			return err
		}
	}
	return nil
}

// The code below keeps spare files, so that an operator can suspend and purge stores on a full disk. An entry is written over a spare file.
// Deleting a reserve would not be enough, because the store that has filled the disk takes any space that becomes free.

const (
	reserveName        = "reserve"
	spares, spareBytes = 32, 32 << 10
	// purgeSpares are only for purges, which make room.
	purgeSpares = 4
)

func isFull(err error) bool { return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) }

func (d *directory) spare(i int) string { return filepath.Join(d.path, reserveName, strconv.Itoa(i)) }

// fillReserve makes the missing spare files, as far as the disk has room.
func (d *directory) fillReserve() {
	if d.spares == spares {
		return
	}
	_ = os.Mkdir(filepath.Join(d.path, reserveName), 0o700) // it exists, or the writes fail too
	filler := make([]byte, spareBytes)
	for ; d.spares < spares; d.spares++ {
		path := d.spare(d.spares)
		if info, err := os.Stat(path); err == nil && info.Size() == spareBytes {
			continue
		}
		rand.Read(filler) // a file system may compress zeros away
		if os.WriteFile(path, filler, 0o600) != nil {
			_ = os.Remove(path)
			return
		}
	}
}

// writeDraft writes the stored form of an entry durably, and returns the file's path.
func (d *directory) writeDraft(s *Entry, body []byte) (path string, err error) {
	keep := purgeSpares
	switch {
	case s.State == Creating:
		keep = spares // a new store would not fit anyway
	case !s.Exists():
		keep = 0
	}
	path = filepath.Join(d.path, draftName)
	for err = overwrite(path, body); isFull(err) && d.spares > keep; err = overwrite(path, body) {
		_ = os.Remove(path) // makes room for a large entry, and on a file system that never writes in place
		d.spares--
		path = d.spare(d.spares)
	}
	return path, err
}

// overwrite is like os.WriteFile, but uses the blocks that the file has, and syncs it.
func overwrite(path string, body []byte) error {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	if _, err = f.Write(body); err == nil {
		err = errors.Join(f.Truncate(int64(len(body))), disk.SyncFile(f))
	}
	return errors.Join(err, f.Close())
}
