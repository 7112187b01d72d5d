package sim

import (
	"testing"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

func TestMemberIsHeldToItsWord(t *testing.T) {
	message := func(kind raftpb.MessageType, term, to, index uint64) *raftpb.Message {
		return &raftpb.Message{Type: &kind, Term: &term, To: &to, Index: &index}
	}
	for name, test := range map[string]struct {
		said *raftpb.Message
		kept bool
	}{
		"its vote":            {message(raftpb.MsgVoteResp, 5, 2, 0), true},
		"another vote":        {message(raftpb.MsgVoteResp, 5, 3, 0), false},
		"a later term":        {message(raftpb.MsgHeartbeatResp, 6, 2, 0), false},
		"a pre-vote":          {message(raftpb.MsgPreVoteResp, 6, 3, 0), true},
		"its entry":           {message(raftpb.MsgAppResp, 5, 2, 1), true},
		"a later entry":       {message(raftpb.MsgAppResp, 5, 2, 2), false},
		"a replaceable entry": {message(raftpb.MsgAppResp, 4, 2, 2), true},
	} {
		log := raft.NewMemoryStorage()
		_ = log.SetHardState(&raftpb.HardState{Term: new(uint64(5)), Vote: new(uint64(2))}) // neither call fails
		_ = log.Append([]*raftpb.Entry{{Index: new(uint64(1)), Term: new(uint64(5))}})
		var w word
		if err := w.give(test.said); err != nil {
			t.Fatal(err)
		}
		if err := w.checkKept(log); (err == nil) != test.kept {
			t.Errorf("%s: got %v", name, err)
		}
	}
}
