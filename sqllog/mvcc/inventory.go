package mvcc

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
