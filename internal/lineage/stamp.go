package lineage

import (
	"crypto/rand"
	"encoding/binary"
)

// A stamped batch ID has 63 random bits, and one that says whether the batch has a client's write. Its second half is the first half
// XOR the ID of the generation in which the log is after the batch. Earlier releases take it for a random ID.

// Stamp stamps a random batch ID. The generation is 0 if the store has no writes.
func Stamp(id *[16]byte, generation uint64) { stamp(id, generation, 0) }

// StampWrite is Stamp for a batch that has a client's write.
func StampWrite(id *[16]byte, generation uint64) { stamp(id, generation, 1) }

func stamp(id *[16]byte, generation uint64, write byte) {
	id[7] = id[7]&^1 | write
	binary.BigEndian.PutUint64(id[8:], binary.BigEndian.Uint64(id[:])^generation)
}

// GenerationOf returns the generation of a stamped batch ID. For any other ID the result is random.
func GenerationOf(id [16]byte) uint64 {
	return binary.BigEndian.Uint64(id[:]) ^ binary.BigEndian.Uint64(id[8:])
}

// Wrote reports whether a batch has a client's write, and is of a generation that this history has been in since its last restore.
// If the store has all writes up to that batch, its log must then have the batch itself.
func (l *Lineage) Wrote(id [16]byte) bool {
	if l == nil || id[7]&1 == 0 {
		return false
	}
	for i, g := range l.Generations {
		if g.ID == GenerationOf(id) {
			return g.After >= l.Restored && l.until(i).Revision > l.Restored
		}
	}
	return false
}

// NewID returns the ID for a new generation. It is the only function here that is not pure.
func NewID() uint64 {
	var id [8]byte
	_, _ = rand.Read(id[:]) // it never fails
	return max(binary.BigEndian.Uint64(id[:]), 1)
}
