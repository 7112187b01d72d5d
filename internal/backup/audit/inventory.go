package audit

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	inventoryVersion = 1
	// maxItems limits each list of an inventory.
	maxItems = 256
)

// inventory is what a destination has had. It is stored as JSON. One of another version counts as empty.
type inventory struct {
	Version int `json:"version"`
	// Place is a hash of the destination's name. A new destination begins a new inventory.
	Place uint64 `json:"place"`
	// KeepCount and KeepFor are the retention of the server that wrote the inventory. It may have removed files since.
	KeepCount int           `json:"keep,omitempty"`
	KeepFor   time.Duration `json:"keep_for,omitempty"`
	Stretches []stretch     `json:"stretches,omitempty"`
	Snapshots []moment      `json:"snapshots,omitempty"`
	Damaged   []fileID      `json:"damaged,omitempty"`
	// Sum is the SHA-256 of the newest encrypted snapshot, which is Summed. Without a key, nothing else shows damage inside it.
	Summed fileID `json:"summed,omitempty"`
	Sum    []byte `json:"sum,omitempty"`
	// Loss is set while moments are lost.
	Loss LossID `json:"loss,omitempty"`
}

// moment is a state of the store that a backup has.
type moment struct {
	Revision int64 `json:"r"`
	UnixMs   int64 `json:"t"`
}

func momentAt(p archive.Point) moment { return moment{p.Revision, p.Time.UnixMilli()} }

func momentOf(b destination.Snapshot) moment { return moment{b.Revision, b.Time.UnixMilli()} }

func (m moment) String() string {
	return archive.Point{Revision: m.Revision, Time: time.UnixMilli(m.UnixMs)}.String()
}

// stretch is a span of a timeline.
type stretch struct {
	Timeline string `json:"timeline"`
	Rank     int64  `json:"rank"`
	First    moment `json:"first"`
	Last     moment `json:"last"`
	// Open is set if no object lay beyond the span. Any later object then proves that the span has grown.
	Open bool `json:"open,omitempty"`
}

func decodeInventory(text string) (v inventory) {
	if json.Unmarshal([]byte(text), &v) != nil || v.Version != inventoryVersion {
		return inventory{}
	}
	return v
}

func (v inventory) encode() string {
	data, _ := json.Marshal(v) // it has only numbers and strings
	return string(data)
}

// outline returns the encoding without the end of the newest chain. That end moves with each upload. If it were saved each time, the
// growth of the backup would fill the log with inventories.
func (v inventory) outline() string {
	v.Stretches = slices.Clone(v.Stretches)
	if len(v.Stretches) > 0 {
		v.Stretches[0].Last = moment{}
	}
	return v.encode()
}

// bothEnds shortens a list to maxItems. Deletions mostly take the oldest or the newest files.
func bothEnds[T any](all []T) []T {
	if len(all) <= maxItems {
		return all
	}
	return slices.Delete(all, maxItems/2, len(all)-maxItems/2)
}

// HighestClaim implements ship.Source.HighestClaim.
func (a *Auditor) HighestClaim() (rank int64) {
	if v := decodeInventory(a.Store.Index().Inventory(a.of)); v.Place == xxhash.Sum64String(a.place) {
		for _, s := range v.Stretches {
			rank = max(rank, s.Rank)
		}
	}
	return rank
}

// load brings a.inventory up to date after a listing. It returns an index that is newer than the listing.
//
// An inventory must be compared only with a later listing, or its newest files would look lost. On a shared log two servers may be in
// charge for a moment, and the other one may have saved an inventory during the listing. In that case load calls relist.
func (a *Auditor) load(ctx context.Context, relist func() error) (*mvcc.Index, error) {
	for range attempts {
		ix, err := a.Store.Linearizable(ctx)
		switch {
		case err != nil:
			return nil, errNoRead
		case !a.InCharge() || a.Tenure() != a.tenure: // another server may have changed the backup during the check
			return nil, errNotInCharge
		case ix.Inventory(a.of) == a.logged:
			return ix, nil
		}
		a.adopt(ix)
		if err := a.noteOutage(relist()); err != nil {
			return nil, err
		}
	}
	return nil, errChanged
}

// adopt takes the inventory from the log.
func (a *Auditor) adopt(ix *mvcc.Index) {
	a.logged = ix.Inventory(a.of)
	a.inventory = decodeInventory(a.logged)
	if place := xxhash.Sum64String(a.place); a.inventory.Place != place {
		a.inventory = inventory{Version: inventoryVersion, Place: place}
	}
}

// save writes a changed inventory to the log. After a failure the next check tries again. Other conditions report a log that fails.
func (a *Auditor) save(ctx context.Context) {
	v := a.inventory
	isEmpty := len(v.Stretches)+len(v.Snapshots) == 0 && v.Loss == 0 // a restored store may find marks before it has any moment
	nothingYet := a.logged == "" && isEmpty
	if nothingYet || v.outline() == decodeInventory(a.logged).outline() {
		return
	}
	text := v.encode()
	if _, err := a.Store.Do(ctx, &mvcc.Inventory{Of: a.of, Text: text}, len(text)); err == nil {
		a.logged = text
	}
}

// lost returns the condition backup_lost, and gives the loss an ID. The store is that of a continuous backup, or 0 for snapshots.
// what names the lost moments, and is "" if only a mark shows the loss.
func (a *Auditor) lost(what string, store archive.StoreID) []condition.Condition {
	if a.inventory.Loss == 0 {
		a.inventory.Loss = LossID(rand.Uint32() | 1)
	}
	accept, verify := []string{"--lost=" + a.inventory.Loss.String()}, "--snapshots-only"
	if store != 0 {
		verify = "--backup-store=" + store.String()
		accept = slices.Insert(accept, 0, verify)
	}
	text := "files in " + a.place + " are missing or damaged"
	if what != "" {
		text += ", so " + what + " cannot be restored from there"
	}
	back := []remedy.Step{remedy.PutBack("the lost files of " + a.place)}
	if len(a.marked) > 0 {
		text += ". keelson backup verify has found that " + a.marked[0]
		if len(a.marked) > 1 {
			text += fmt.Sprintf(" (%d faults in all)", len(a.marked))
		}
		back = append(back, a.Remedies.Verify(verify))
	}
	plan := remedy.If("the files are in a copy", back...).
		OrIf("they are gone for good", a.Remedies.Accept("continue without them", accept...)).Losing("what only those files had")
	return []condition.Condition{{Name: condition.BackupLost, Text: text, Plan: plan}}
}

// expired reports whether a retention may have removed a moment. It allows for a server whose clock is a little ahead.
func expired(m moment, keepFor time.Duration, now time.Time) bool {
	const slackPart = 10
	return keepFor > 0 && now.Sub(time.UnixMilli(m.UnixMs)) >= keepFor-min(keepFor/slackPart, time.Hour)
}

// expiry says what the retention may remove from a continuous backup.
type expiry struct {
	old func(moment) bool
	// replacing has the timelines with an old beginning. The retention also counts those that are damaged or given up.
	replacing []*archive.Timeline
}

// expiry judges a listed store, which may be nil.
func (v inventory) expiry(store *archive.StoreBackup, keepFor time.Duration, now time.Time) expiry {
	var listed []*archive.Timeline
	if store != nil {
		listed = slices.DeleteFunc(slices.Clone(store.Timelines), func(t *archive.Timeline) bool { return t.Head() == nil })
	}
	// The server that wrote the inventory may have had a shorter retention, and may have removed files since.
	old := func(m moment) bool {
		at := now
		if m.UnixMs > now.UnixMilli() { // only a later object by the same wrong clock shows the age of this moment
			at = latestTime(listed)
		}
		return expired(m, keepFor, at) || expired(m, v.KeepFor, at)
	}
	return expiry{old, slices.DeleteFunc(slices.Clone(listed), func(t *archive.Timeline) bool { return !old(momentAt(t.Spans[0].First)) })}
}

// latestTime returns the highest date of a base or a log object.
func latestTime(timelines []*archive.Timeline) time.Time {
	var latest int64
	for _, t := range timelines {
		for _, b := range t.Bases {
			latest = max(latest, b.Latest)
		}
		for _, o := range t.Logs {
			latest = max(latest, o.Latest)
		}
	}
	return time.UnixMilli(latest)
}

// replaced reports whether the whole stretch may go, because another timeline covers the retention.
func (e expiry) replaced(s stretch) bool {
	return e.old(s.Last) && slices.ContainsFunc(e.replacing, func(t *archive.Timeline) bool {
		return cmp.Or(t.Trunk, t).ID.String() != s.Timeline && t.Rank >= s.Rank
	})
}

// lostStretches returns the stretches of the inventory that lack moments which the retention would keep.
func (v inventory) lostStretches(present []stretch, e expiry) (lost []stretch) {
	for _, had := range v.Stretches {
		covers := func(p stretch) bool {
			reachesEnd := p.Last.Revision >= had.Last.Revision
			// The retention moves the beginning forward, but only to a base that has expired itself.
			reachesBack := p.First.Revision <= had.First.Revision || e.old(p.First)
			return p.Timeline == had.Timeline && reachesEnd && reachesBack
		}
		if !e.replaced(had) && !slices.ContainsFunc(present, covers) {
			lost = append(lost, had)
		}
	}
	return lost
}

// lostSnapshots returns the snapshots of the inventory that are missing or damaged, although the retention would keep them.
func (v inventory) lostSnapshots(listed []destination.Snapshot, keep backup.Keep, now time.Time) (lost []moment) {
	known := map[moment]bool{}
	for _, m := range v.Snapshots {
		known[m] = true
	}
	intact := map[moment]bool{} // has a key for each listed snapshot
	for _, b := range listed {
		intact[momentOf(b)] = !v.damaged(b.Name())
		now = time.UnixMilli(max(now.UnixMilli(), b.Time.UnixMilli())) // the clock may have gone back since a removal
	}
	for _, had := range v.Snapshots {
		if intact[had] {
			continue
		}
		newer := 0
		for m := range intact {
			// The snapshots of an idle store have one revision. One that the inventory lacks is the newer one, whatever its date.
			madeLater := m.Revision == had.Revision && (m.UnixMs > had.UnixMs || !known[m])
			if m.Revision > had.Revision || madeLater {
				newer++
			}
		}
		mayRemove := func(k backup.Keep) bool {
			beyondCount := newer >= max(k.Count, 1)
			beyondAge := k.For == 0 || expired(had, k.For, now)
			return k != backup.Keep{} && beyondCount && beyondAge
		}
		// The server that wrote the inventory may have had another retention, and may have removed files since.
		if !mayRemove(keep) && !mayRemove(backup.Keep{Count: v.KeepCount, For: v.KeepFor}) {
			lost = append(lost, had)
		}
	}
	return lost
}

// LossID names one loss of files. It is random, so an acceptance never covers a later loss.
type LossID uint32

func (id LossID) String() string { return fmt.Sprintf("%08x", uint32(id)) }

// ParseLossID is the inverse of LossID.String.
func ParseLossID(text string) (LossID, error) {
	n, err := strconv.ParseUint(strings.TrimSpace(text), 16, 32)
	if err != nil || n == 0 {
		return 0, fmt.Errorf("%q is not the ID of a loss: keelson status -w json has the whole command", text)
	}
	return LossID(n), nil
}

// mark returns the name of the file that accepts a loss of snapshots.
func (id LossID) mark() string { return "keelson-lost-" + id.String() + string(destination.Accepted) }

// PrepareAccept returns a function that accepts a loss. The store is that of a continuous backup, or "" for snapshots.
// The acceptance lies with its kind of backup, because a server's credentials may be good for only that kind.
func PrepareAccept(ctx context.Context, place destination.Target, store string, id LossID) (accept func() error, _ error) {
	if store == "" {
		all, err := source.Snapshots(ctx, place)
		if err == nil && len(all) == 0 {
			err = fmt.Errorf("%s has no snapshots. For a continuous backup, give --backup-store", place)
		}
		return func() error { return place.PutObject(ctx, id.mark(), []byte("\n")) }, err
	}
	listed, err := archive.List(ctx, place)
	if err != nil {
		return nil, err
	}
	s, err := listed.Choose(store)
	if err != nil {
		return nil, err
	}
	note := s.NewNote(s.Timelines[0], archive.Lost)
	note.Tag = uint32(id)
	return func() error { return s.Timelines[0].PutNote(ctx, place, note) }, nil
}
