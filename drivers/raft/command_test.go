package raft

import (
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
