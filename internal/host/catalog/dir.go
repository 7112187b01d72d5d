package catalog

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/datadir"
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
	err := syncdir.MkdirAll(d.path)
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
	if err := syncdir.Strict(d.path); err != nil {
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
	if err := syncdir.Strict(d.path); err != nil {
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
