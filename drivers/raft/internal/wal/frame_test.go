package wal

import (
	"encoding/binary"
	"testing"
)

// Damaged bytes can contain the magic number at any offset. They must not hide a later frame, and only an aligned frame counts.
func TestProofPassesStrayMagic(t *testing.T) {
	h := header{seal: newSeal(0x12345678)}
	for stray := range 2 * frameAlign {
		for at := stray + 4; at <= 4*frameAlign; at++ {
			segment := make([]byte, at)
			binary.LittleEndian.PutUint32(segment[stray:], h.seal.magic)
			segment = h.seal.close(h.seal.open(segment), at, 2, 0)
			if f, found := h.proof(segment, 0, 1); found != (at%frameAlign == 0) || found && f.off != int64(at) {
				t.Errorf("magic at %d, frame at %d: found is %v, at offset %d", stray, at, found, f.off)
			}
		}
	}
}
