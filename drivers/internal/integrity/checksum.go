// Package integrity lets the drivers for SQLite and Postgres notice damage. Checksums show a changed row, and a ledger shows a missing one.
package integrity

import (
	"encoding/binary"
	"hash/crc32"
)

// This file computes the checksums of a log's entries. They are stored, so they must never change.
//
// Both are CRC-32C, which processors compute in hardware. It notices every change of up to three bits, and every burst of up to 32.
// Each sum begins with the entry's position, so intact bytes at a wrong position do not pass.

// Sums holds an entry's two checksums: that of the meta in the upper half, and that of the value in the lower half. Neither covers the
// other. So damage to a value or to its checksum leaves the meta usable.
type Sums uint64

// SumsOf returns the checksums of an entry. closing is what the driver stores about the batch in its last entry, and nil in other entries.
func SumsOf(position int64, kind uint8, closing, meta, value []byte) Sums {
	return Sums(ofMeta(position, kind, closing, meta))<<32 | Sums(ofValue(position, value))
}

// MetaOK reports whether the arguments are those that s was made of.
func (s Sums) MetaOK(position int64, kind uint8, closing, meta []byte) bool {
	return uint32(s>>32) == ofMeta(position, kind, closing, meta)
}

// ValueOK reports whether the arguments are those that s was made of.
func (s Sums) ValueOK(position int64, value []byte) bool {
	return uint32(s) == ofValue(position, value)
}

var crcTable = crc32.MakeTable(crc32.Castagnoli)

// ofMeta sums: position (8 bytes, little-endian) | kind | length of closing (1 byte) | closing | meta.
func ofMeta(position int64, kind uint8, closing, meta []byte) uint32 {
	sum := update(update(0, uint64(position), 8), uint64(kind)|uint64(len(closing))<<8, 2)
	return crc32.Update(crc32.Update(sum, crcTable, closing), crcTable, meta)
}

// ofValue sums: position (8 bytes, little-endian) | value.
func ofValue(position int64, value []byte) uint32 {
	return crc32.Update(update(0, uint64(position), 8), crcTable, value)
}

// update adds the lowest bytes of a number to a sum. crc32.Update would move a buffer for them to the heap.
func update(sum uint32, number uint64, bytes int) uint32 {
	sum = ^sum
	for range bytes {
		sum = crcTable[byte(sum)^byte(number)] ^ sum>>8
		number >>= 8
	}
	return ^sum
}

// SumOfNumbers returns the checksum of a few numbers, such as the columns of a head row.
func SumOfNumbers(numbers ...int64) uint32 {
	var b []byte
	for _, n := range numbers {
		b = binary.LittleEndian.AppendUint64(b, uint64(n))
	}
	return crc32.Checksum(b, crcTable)
}
