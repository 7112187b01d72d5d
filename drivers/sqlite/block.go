package sqlite

import "slices"

// blockBytes is the unit in which flash is written. A loss of power can destroy the whole block that is being written, also the
// bytes that were not to change.
const blockBytes = 4096

// pendingByte is the offset of the page that SQLite reserves for locks. That page never has content.
const pendingByte = 1 << 30

// blockPages returns the given pages and all pages that share a block with one of them, in ascending order. It omits the page at
// pendingByte, because SQLite stops a roll-back at that page's number.
func blockPages(pageSize int64, pages []uint32) []uint32 {
	perBlock, lockPage := uint32(max(blockBytes/pageSize, 1)), uint32(pendingByte/pageSize)+1
	firsts := make([]uint32, len(pages))
	for i, p := range pages {
		firsts[i] = p - (p-1)%perBlock
	}
	slices.Sort(firsts)
	var all []uint32
	for _, first := range slices.Compact(firsts) {
		for i := range perBlock {
			if first+i != lockPage {
				all = append(all, first+i)
			}
		}
	}
	return all
}

// roundUp returns the first multiple of unit that is not below n.
func roundUp(n, unit int64) int64 { return (n + unit - 1) / unit * unit }
