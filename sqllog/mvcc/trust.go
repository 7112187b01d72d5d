package mvcc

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
