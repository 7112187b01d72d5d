package catalog

import (
	"crypto/sha256"
	"errors"
	"maps"
	"os"
	"time"

	"github.com/keelson-io/keelson/internal/base/syncdir"
)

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
		if err := errors.Join(d.write(name, next), syncdir.Strict(d.path)); err != nil {
			return err
		}
	}
	return nil
}
