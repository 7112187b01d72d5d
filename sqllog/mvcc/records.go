package mvcc

import (
	"cmp"

	"github.com/keelson-io/keelson/drivers"
)

// Identity names a store in its continuous backup. It survives restores, which the cluster ID does not.
//
// The identity is kept in a KindBarrier entry. So versions that do not know it can still read the log. They scrub the entry.
//
// A *Identity is also an internal request. It gives the store that identity, unless the store has one. The response is the store's
// Identity.
type Identity struct {
	// Store is a random number. It is 0 if the store has no identity.
	Store uint64
	// Restored is the revision at which the store was last restored from its backup, or 0.
	Restored int64
}

// identityMeta is the first byte of the Entry.Meta of a KindBarrier entry that holds an Identity.
const identityMeta = 2

// Identity returns the store's identity.
func (ix *Index) Identity() Identity { return ix.identity }

// Identify emits the store's identity.
func (r *Restorer) Identify(id Identity) error {
	return r.emit(drivers.Entry{Kind: KindBarrier, Meta: id.encode()})
}

func (ev *evaluator) identify(id *Identity) Identity {
	if b := ev.b; b.ix.identity.Store == 0 && id.Store != 0 {
		b.applyIdentity(*id, b.emit(KindBarrier, id.encode(), nil))
	}
	return ev.b.ix.identity
}

func (b *Builder) applyIdentity(id Identity, pos int64) {
	if b.ix.identityPos != 0 {
		b.discard(b.ix.identityPos)
	}
	b.ix.identity, b.ix.identityPos = id, pos
}

func (id Identity) encode() []byte {
	return appendInts([]byte{identityMeta}, int64(id.Store), id.Restored)
}

// decodeIdentity returns false if a barrier's meta holds no identity.
func decodeIdentity(meta []byte) (id Identity, ok bool) {
	var store int64
	if len(meta) == 0 || meta[0] != identityMeta || decodeInts(meta[1:], &store, &id.Restored) != nil {
		return Identity{}, false
	}
	id.Store = uint64(store)
	return id, store != 0
}

// Home is an internal request that records in which database a shared log lies. The response is nil.
// The record is kept in a KindBarrier entry, like the Identity. Snapshots and backups leave it out.
type Home struct {
	// Name is a hash of the database's identity and timeline. It is not 0.
	Name int64
	// Raise, if above 0, is added to the revision as by Bump, if the log has another Name. A standby ignores it.
	Raise int64
}

// HomeRecord is what the last Home has left.
type HomeRecord struct {
	Name int64
	// Suspected is the revision of the last raise by a Home. Settled is that of the last other raise before it.
	Suspected, Settled int64
}

// homeMeta is the first byte of the Entry.Meta of such an entry.
const homeMeta = 10

// Home returns the zero value if the log has no record.
func (ix *Index) Home() HomeRecord { return ix.home }

// Settles takes the revision of the last raise. It returns that of the last raise that somebody has made for a known loss.
func (h HomeRecord) Settles(raised int64) int64 {
	if raised == h.Suspected {
		return h.Settled
	}
	return raised
}

// HomeIn returns the record in an entry, if it holds one.
func HomeIn(e *drivers.Entry) (h HomeRecord, ok bool) {
	ok = e.Kind == KindBarrier && len(e.Meta) > 0 && e.Meta[0] == homeMeta && decodeInts(e.Meta[1:], &h.Name, &h.Suspected, &h.Settled) == nil
	return h, ok
}

func (ev *evaluator) moveHome(r *Home) error {
	b, h := ev.b, ev.b.ix.home
	if h.Name == r.Name {
		return nil
	}
	if h.Name != 0 && r.Raise > 0 && !b.ix.standby.Active() {
		h.Settled = h.Settles(b.ix.Raised())
		if err := ev.bump(&Bump{By: r.Raise}); err != nil {
			return err
		}
		h.Suspected = b.ix.Rev
	}
	h.Name = r.Name
	b.applyHome(h, b.emit(KindBarrier, appendInts([]byte{homeMeta}, h.Name, h.Suspected, h.Settled), nil))
	return nil
}

func (b *Builder) applyHome(h HomeRecord, position int64) {
	if b.ix.homePos != 0 {
		b.discard(b.ix.homePos)
	}
	b.ix.home, b.ix.homePos = h, position
}

// BackupKind is one of the two kinds of backup.
type BackupKind uint8

// These values are stored in the log.
const (
	ContinuousBackup BackupKind = iota
	ScheduledBackup
	backupKinds
)

// Inventory is an internal request that records what a backup holds, so that a deletion there can be noticed. The response is nil.
// The record is kept in a KindBarrier entry, like the Identity. Snapshots and backups leave it out.
type Inventory struct {
	Of BackupKind
	// Text is opaque to the store.
	Text string
}

// inventoryMeta is the first byte of the Entry.Meta of such an entry. The kind and the text follow.
const inventoryMeta = 7

// loggedText is an opaque text, with the position of its entry.
type loggedText struct {
	text     string
	position int64
}

// Inventory returns the last recorded text, or "".
func (ix *Index) Inventory(of BackupKind) string { return ix.inventories[of].text }

func (b *Builder) writeInventory(r *Inventory) {
	if r.Text != b.ix.Inventory(r.Of) {
		meta := append([]byte{inventoryMeta, byte(r.Of)}, r.Text...)
		b.applyInventory(meta, b.emit(KindBarrier, meta, nil))
	}
}

// applyInventory reports whether a barrier holds an inventory.
func (b *Builder) applyInventory(meta []byte, position int64) bool {
	if len(meta) < 2 || meta[0] != inventoryMeta || BackupKind(meta[1]) >= backupKinds {
		return false
	}
	b.replaceText(&b.ix.inventories[meta[1]], loggedText{string(meta[2:]), position})
	return true
}

func (b *Builder) replaceText(logged *loggedText, next loggedText) {
	if logged.position != 0 {
		b.discard(logged.position)
	}
	*logged = next
}

// WantedSize is how many members a cluster should have, if its members manage themselves. It is kept in a KindBarrier entry, like
// the Identity.
//
// A *WantedSize is also an internal request. It records the value, unless the log has a wanted size. The response is nil.
type WantedSize struct {
	// Members is 0 if the log has no wanted size.
	Members int
	// Founding is set until the cluster has had all its members once. Meanwhile it serves no clients.
	Founding bool
}

// Resize is an internal request that changes a wanted size. It does nothing if the log has none. The response is nil.
type Resize struct {
	// Members is the new size. 0 keeps the size.
	Members int
	// Founded ends the founding.
	Founded bool
}

// sizeMeta is the first byte of the Entry.Meta of a KindBarrier entry that holds a WantedSize.
const sizeMeta = 3

// WantedSize returns the cluster's wanted size.
func (ix *Index) WantedSize() WantedSize { return ix.size }

func (ev *evaluator) firstSize(s *WantedSize) {
	if ev.b.ix.size.Members == 0 {
		ev.writeSize(*s)
	}
}

func (ev *evaluator) resize(r *Resize) {
	if old := ev.b.ix.size; old.Members > 0 {
		ev.writeSize(WantedSize{Members: cmp.Or(r.Members, old.Members), Founding: old.Founding && !r.Founded})
	}
}

func (ev *evaluator) writeSize(s WantedSize) {
	if b := ev.b; s != b.ix.size && s.Members > 0 {
		b.applySize(s, b.emit(KindBarrier, appendInts([]byte{sizeMeta}, int64(s.Members), flag(s.Founding)), nil))
	}
}

func (b *Builder) applySize(s WantedSize, pos int64) {
	if b.ix.sizePos != 0 {
		b.discard(b.ix.sizePos)
	}
	b.ix.size, b.ix.sizePos = s, pos
}

// decodeSize returns false if a barrier's meta holds no wanted size.
func decodeSize(meta []byte) (_ WantedSize, ok bool) {
	var members, founding int64
	if len(meta) == 0 || meta[0] != sizeMeta || decodeInts(meta[1:], &members, &founding) != nil {
		return WantedSize{}, false
	}
	return WantedSize{Members: int(members), Founding: founding == 1}, members > 0
}

// SwapTrust is an internal request that replaces the record of a cluster's machines and certificates, if that record is still Old.
// The response is a bool that says whether it was. The text is opaque to the store.
//
// The record is kept in a KindBarrier entry, like the Identity. Snapshots and backups leave it out.
type SwapTrust struct{ Old, New string }

// trustMeta is the first byte of the Entry.Meta of such an entry. The text follows.
const trustMeta = 8

// Trust returns the text of the last SwapTrust, or "".
func (ix *Index) Trust() string { return ix.trust.text }

func (b *Builder) swapTrust(r *SwapTrust) bool {
	if b.ix.Trust() != r.Old {
		return false
	}
	meta := append([]byte{trustMeta}, r.New...)
	return b.applyTrust(meta, b.emit(KindBarrier, meta, nil))
}

// applyTrust reports whether a barrier holds that record.
func (b *Builder) applyTrust(meta []byte, position int64) bool {
	if len(meta) == 0 || meta[0] != trustMeta {
		return false
	}
	b.replaceText(&b.ix.trust, loggedText{string(meta[1:]), position})
	return true
}
