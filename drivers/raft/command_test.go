package raft

import (
	"encoding/binary"
	"errors"
	"log/slog"
	"testing"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
)

// node.append reuses its buffer after Propose. That is safe only if Raft copies the proposal, which the library does not promise.
func TestRaftCopiesProposals(t *testing.T) {
	disk := raft.NewMemoryStorage()
	if err := disk.ApplySnapshot(marker(entryID{1, 1}, &raftpb.ConfState{Voters: []uint64{1}}, drivers.End{}, 0)); err != nil {
		t.Fatal(err)
	}
	rn, err := raft.NewRawNode(&raft.Config{
		ID: 1, Storage: disk, ElectionTick: 10, HeartbeatTick: 1, MaxInflightMsgs: 1, MaxSizePerMsg: maxMessage, Logger: raftLogger{slog.New(slog.DiscardHandler)},
	})
	if err != nil {
		t.Fatal(err)
	}
	err = rn.Campaign()
	rn.Advance(rn.Ready())
	buffer := []byte("command")
	if err := errors.Join(err, rn.Propose(buffer)); err != nil {
		t.Fatal(err)
	}
	clear(buffer)
	if entries := rn.Ready().Entries; string(entries[len(entries)-1].Data) != "command" {
		t.Fatal("Raft keeps the caller's buffer: remove commandBuffers")
	}
}

// A length must not lose its high bits, or become negative, in an int.
func TestCommandWithHugeLength(t *testing.T) {
	empty := appendCommand(nil, drivers.End{}, &drivers.Batch{Entries: []drivers.Entry{{Kind: 1}}})
	for _, length := range []uint64{1 << 31, 1 << 32, 1 << 63} {
		data := binary.AppendUvarint(empty[:len(empty)-1], length) // the last byte is the value's length
		if _, err := decodeCommand(data); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("length %d: got %v, want ErrCorrupt", length, err)
		}
	}
}
