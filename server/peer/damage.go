package peer

import (
	"context"
	"encoding/binary"
	"hash/crc32"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// A checksum keeps damaged bytes from passing for intact ones on another member. TCP's own checksum has only 16 bits.

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// entriesChecksum returns the CRC-32C of the entries in the messages, or nil if there are none. Members of all versions must compute
// it alike. Each entry adds its term, index, type and length, as 8 little-endian bytes each, and then its data.
func entriesChecksum(messages []*raftpb.Message) *uint32 {
	var sum uint32
	var head []byte
	for _, m := range messages {
		for _, e := range m.GetEntries() {
			if head == nil {
				head = make([]byte, 4*8) // crc32 moves it to the heap, which a heartbeat should not pay for
			}
			for i, number := range [...]uint64{e.GetTerm(), e.GetIndex(), uint64(e.GetType()), uint64(len(e.GetData()))} {
				binary.LittleEndian.PutUint64(head[8*i:], number)
			}
			sum = crc32.Update(crc32.Update(sum, castagnoli, head), castagnoli, e.GetData())
		}
	}
	if head == nil {
		return nil
	}
	return new(sum)
}

// checkEntries returns an error if the entries in m fail its checksum. The error ends the stream, so the sender's Raft learns of
// the loss and sends the entries again.
func (g *Guard) checkEntries(ctx context.Context, m *peerpb.Message) error {
	if sum := entriesChecksum(m.GetRaft()); sum == nil && m.Checksum == nil || sum != nil && *sum == m.GetChecksum() {
		return nil
	}
	receiveFailed(ctx)
	if g.o.Logger != nil && g.damaged.Due("") {
		g.o.Logger.Warn("dropped Raft entries that were damaged on their way. If this repeats, check the network and the memory of both machines", "from", hex(From(ctx)))
	}
	return status.Error(codes.DataLoss, "Raft entries were damaged on their way")
}
