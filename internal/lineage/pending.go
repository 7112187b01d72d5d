package lineage

import (
	"encoding/binary"
	"hash/crc32"
)

// Pending is the lineage of a restored log that does not hold it yet. Members that restore separately may find different lineages, but
// must get the same log. The zero value says nothing.
type Pending struct {
	// Batch is the ID of the log's last batch. The lineage holds only while the log ends there.
	Batch   [16]byte
	Lineage *Lineage
}

// Encode returns the content of the file: a CRC-32 of the rest, the batch ID, and the binary form of the lineage.
func (p Pending) Encode() []byte {
	rest := append(p.Batch[:], p.Lineage.Encode()...)
	return append(binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(rest)), rest...)
}

// DecodePending is the inverse of Pending.Encode. It returns the zero value for damaged data.
func DecodePending(data []byte) Pending {
	const sum, head = crc32.Size, crc32.Size + 16
	if len(data) < head || binary.BigEndian.Uint32(data) != crc32.ChecksumIEEE(data[sum:]) {
		return Pending{}
	}
	return Pending{[16]byte(data[sum:head]), Decode(data[head:])}
}
