package migrate

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdfile"
)

// ErrInconclusive means that the store's remaining history is too short to prove that every key of the source arrived.
var ErrInconclusive = errors.New("not every key could be compared")

// Comparison is the result of Check. Each key that exists at the source's last revision is in exactly one of the categories below.
type Comparison struct {
	// Revision is the source's last revision. Keys is the number of keys in the source at that revision.
	Revision int64 `json:"revision"`
	Keys     int64 `json:"keys"`
	// Current and Compact are the current and the compact revision of the store, which was the migration's target.
	Current int64 `json:"store_revision"`
	Compact int64 `json:"store_compact_revision"`
	// Renewed is true if the keys got new revisions, as in a migration to a running server. Only values are compared then.
	Renewed bool `json:"renewed"`

	// Equal counts the keys that arrived with the same value. Changed counts the keys that arrived but can no longer be compared,
	// because the copied value was overwritten and compacted.
	Equal   int64 `json:"equal"`
	Changed int64 `json:"changed"`
	// Restored counts the keys that were created in the store after the migration, with the same value as in the source.
	Restored int64 `json:"restored"`
	// Missing lists the keys that did not arrive in the store. Different lists the keys that arrived with another value or revision.
	Missing   []string `json:"missing"`
	Different []string `json:"different"`
	// Unknown lists the keys for which the store's history is too short to tell whether they arrived. Such a key is absent from the store,
	// or was created later with another value. So either it never arrived, or it was deleted after the migration.
	// If Renewed is true and no key is equal, nothing shows that a migration took place. Overwritten keys are then unknown too.
	Unknown []string `json:"unknown"`
	// Hidden lists the keys that are missing both from the store and from a damaged SQL index of the source. They are listed here
	// instead of in Unknown, because the likely cause is known: older Keelson versions did not copy such keys.
	Hidden []string `json:"hidden"`
	// Extra lists the keys that were not in the source, but existed in the store at the source's last revision.
	Extra []string `json:"extra"`
	// Notes holds other remarks, for example on damage to the source.
	Notes []string `json:"notes"`
}

// Check compares o.From, the source of an earlier migration, with o.To, the resulting store. The store may have changed since.
// Check only reads, and it reads a damaged source as far as possible. If Check cannot prove that every key arrived, it returns
// ErrDiffers or ErrInconclusive.
func Check(ctx context.Context, o Options) (c Comparison, err error) {
	if o.Progress == nil {
		o.Progress = func(string, int64, int64) {}
	}
	if err := o.checkPrefixes(); err != nil {
		return c, err
	}
	dir, err := disk.NewScratchDir(o.TempDir, "migrate")
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, dir.Remove()) }()
	source := &migration{Options: o, dir: dir.Path, allowDamage: true}
	from, err := source.openFrom(ctx)
	if err != nil {
		return c, fmt.Errorf("read %v: %w", o.From, err)
	}
	defer func() { err = errors.Join(err, from.Close()) }()
	source.findV2Keys(ctx, from.Meta())
	store := &migration{Options: o, dir: dir.Path, n: source.n}
	store.Client, store.WALDir = o.TargetClient, ""
	to, err := store.openSource(ctx, o.To)
	if err != nil {
		return c, fmt.Errorf("read %v: %w", o.To, err)
	}
	defer func() { err = errors.Join(err, to.Close()) }()
	if c, err = compare(ctx, from, to, source.hidden); err != nil {
		return c, err
	}
	c.Notes = append(append([]string{}, source.damage...), source.lost...)
	return c, c.verdict()
}

func (c *Comparison) verdict() error {
	if n := len(c.Missing) + len(c.Different) + len(c.Extra); n > 0 {
		return fmt.Errorf("%w in %s", ErrDiffers, human.Count(n, "key"))
	}
	if n := len(c.Unknown) + len(c.Hidden); n > 0 {
		return fmt.Errorf("%w: the store does not show whether %s of the source arrived", ErrInconclusive, human.Count(n, "key"))
	}
	return nil
}

// sourceKey is a key of the source, with the result of its lookup in the store.
type sourceKey struct {
	revision int64
	create   int64
	value    [16]byte // the first half of the value's sha256
	found    finding  // the result if the migration kept the revisions
	byValue  finding  // the result if the migration assigned new revisions

	sameCreate bool // the store had the key with the source's create revision
}

type finding int

const (
	absent    finding = iota
	equal             // in the store with the same value and revision
	shifted           // in the store with the same value, at another revision
	different         // in the store with another value
	outdated          // in the store with another value, with the source's create revision, and not newer than in the source
	changed           // copied to the store, but the copied version is compacted
	recreated         // created later with the same value
)

// compare compares the source (from) with the state that the store (to) had at the source's last revision.
// The map hidden holds the revisions that are missing from the source's SQL indexes.
func compare(ctx context.Context, from, to *etcdfile.File, hidden map[int64]bool) (Comparison, error) {
	s := comparer{
		Comparison: Comparison{Revision: from.Meta().Revision, Current: to.Meta().Revision, Compact: to.Meta().Compact,
			Missing: []string{}, Different: []string{}, Unknown: []string{}, Hidden: []string{}, Extra: []string{}},
		keys: map[string]*sourceKey{},
	}
	err := changes(ctx, from, func(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
		if row.Tombstone {
			delete(s.keys, string(kv.Key))
		} else {
			s.keys[string(kv.Key)] = &sourceKey{revision: row.Main, create: kv.CreateRevision, value: shortHash(kv.Value)}
		}
		return nil
	})
	if err != nil {
		return s.Comparison, err
	}
	s.Keys = int64(len(s.keys))
	if err := s.read(ctx, to); err != nil {
		return s.Comparison, err
	}
	if s.Renewed = s.renewed(); s.Renewed {
		s.useValues()
	}
	s.conclude(hidden)
	return s.Comparison, nil
}

type comparer struct {
	Comparison
	keys   map[string]*sourceKey
	others map[string]struct{} // keys that only the store had at the source's last revision
}

// read looks up each key of the source in the store's history.
func (s *comparer) read(ctx context.Context, to *etcdfile.File) error {
	s.others = map[string]struct{}{}
	return changes(ctx, to, func(row *etcdfile.Row, kv *mvccpb.KeyValue) error {
		c := s.keys[string(kv.Key)]
		switch {
		case c != nil:
			same := c.value == shortHash(kv.Value)
			c.matchAt(s.Revision, row, kv, same)
			c.matchValue(row, kv, same)
			c.sameCreate = c.sameCreate || kv.CreateRevision == c.create
		case row.Tombstone && row.Main <= s.Revision:
			delete(s.others, string(kv.Key))
		case !row.Tombstone && kv.CreateRevision <= s.Revision:
			s.others[string(kv.Key)] = struct{}{}
		}
		return nil
	})
}

// renewed reports whether the migration gave the keys new revisions. The main sign is that many keys have the same value as in the source,
// but a different revision.
func (s *comparer) renewed() bool {
	counts := map[finding]int{}
	for _, c := range s.keys {
		if c.found == outdated && c.byValue == equal {
			c.found = different // the store had the value, so the matching create revision may be chance
		}
		counts[c.found]++
	}
	switch {
	case counts[shifted] > 0 && counts[equal] <= counts[shifted]:
		return true
	case counts[outdated] > 0:
		return false // the store has the source's revisions, but not its last values: it may come from an earlier state of the source
	case counts[equal] == len(s.keys):
		return false // a lower revision then means that the source has gone on, for example with a delete
	}
	return s.Current < s.Revision || counts[equal] == 0 && counts[different]+counts[recreated] > 0
}

// useValues replaces the findings by those that ignore revisions.
func (s *comparer) useValues() {
	arrived, sameCreate := false, 0
	for _, c := range s.keys {
		arrived = arrived || c.byValue == equal
		if c.sameCreate {
			sameCreate++
		}
	}
	// A running target may have other keys. But if most create revisions match, the store is an earlier state of a source that has
	// written some values again. The other keys are then those that the source has deleted.
	if sameCreate <= len(s.keys)/2 {
		clear(s.others)
	}
	for _, c := range s.keys {
		switch c.found = c.byValue; {
		case c.found == absent || c.found == equal:
		case s.Compact <= 0:
			c.found = different // the store has every value that it ever had
		case c.found == different || !arrived:
			c.found = absent // the value may have arrived before the compact revision, but nothing shows that
		}
	}
}

// matchAt is called for each of the key's rows in the store, and updates c.found. It is used if the migration kept the revisions.
// The row that counts is the newest one at or before the source's last revision. If compaction has removed that row,
// the create revision of a later row still shows whether the key was copied.
func (c *sourceKey) matchAt(last int64, row *etcdfile.Row, kv *mvccpb.KeyValue, same bool) {
	switch {
	case row.Main > last:
		switch {
		case c.found != absent || row.Tombstone:
		case kv.CreateRevision <= last && !same && (kv.CreateRevision < c.create || kv.CreateRevision > c.revision):
			c.found = different // the key existed, but the source's version was never a version of it
		case kv.CreateRevision <= last:
			c.found = changed
		case same:
			c.found = recreated
		}
	case row.Tombstone:
		c.found = absent
	case !same && kv.CreateRevision == c.create && row.Main <= c.revision:
		c.found = outdated
	case !same:
		c.found = different
	case row.Main == c.revision:
		c.found = equal
	default:
		c.found = shifted
	}
}

// matchValue is like matchAt, for a migration that assigned new revisions. It updates c.byValue.
// The key counts as equal if at least one put has the source's value. Otherwise the oldest put decides. If that put overwrote a value,
// the compacted value may have been the source's.
func (c *sourceKey) matchValue(row *etcdfile.Row, kv *mvccpb.KeyValue, same bool) {
	switch {
	case row.Tombstone:
	case same:
		c.byValue = equal
	case c.byValue != absent:
	case kv.CreateRevision < row.Main:
		c.byValue = changed
	default:
		c.byValue = different
	}
}

func (s *comparer) conclude(hidden map[int64]bool) {
	// An absent key either never arrived or was deleted later. To tell which, the store's history must reach back to the migration.
	hasHistory := s.Compact <= s.Revision && !s.Renewed || s.Compact <= 0
	for key, c := range s.keys {
		switch {
		case c.found == equal:
			s.Equal++
		case c.found == changed:
			s.Changed++
		case c.found == recreated:
			s.Restored++
		case c.found == shifted || c.found == different || c.found == outdated:
			s.Different = append(s.Different, key)
		case hasHistory:
			s.Missing = append(s.Missing, key)
		case hidden[c.revision]:
			s.Hidden = append(s.Hidden, key)
		default:
			s.Unknown = append(s.Unknown, key)
		}
	}
	s.Extra = slices.AppendSeq(s.Extra, maps.Keys(s.others))
	for _, keys := range [][]string{s.Missing, s.Different, s.Unknown, s.Hidden, s.Extra} {
		slices.Sort(keys)
	}
}

func shortHash(value []byte) [16]byte {
	sum := sha256.Sum256(value)
	return [16]byte(sum[:])
}
