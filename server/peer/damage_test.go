package peer

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/test/kit/await"
)

// Members of different versions must agree on the checksum. The number is from an independent, bitwise implementation.
func TestEntriesChecksumNeverChanges(t *testing.T) {
	entry := &raftpb.Entry{Term: new(uint64(2)), Index: new(uint64(3)), Type: raftpb.EntryConfChange.Enum(), Data: []byte("data")}
	if sum := entriesChecksum([]*raftpb.Message{heartbeat(1), {Entries: []*raftpb.Entry{entry, {}}}}); sum == nil || *sum != 0xaa4edfa1 {
		t.Errorf("the checksum is %#x", *sum)
	}
	if sum := entriesChecksum([]*raftpb.Message{heartbeat(1)}); sum != nil {
		t.Errorf("a heartbeat has the checksum %#x", *sum)
	}
}

func TestDamagedEntriesAreDropped(t *testing.T) {
	for name, damage := range map[string]func(*raftpb.Message){
		"data":    func(m *raftpb.Message) { m.Entries[0].Data[7] ^= 1 },
		"term":    func(m *raftpb.Message) { m.Entries[0].Term = new(uint64(9)) },
		"index":   func(m *raftpb.Message) { m.Entries[0].Index = new(uint64(9)) },
		"type":    func(m *raftpb.Message) { m.Entries[0].Type = raftpb.EntryConfChange.Enum() },
		"missing": func(m *raftpb.Message) { m.Entries = nil },
	} {
		t.Run(name, func(t *testing.T) {
			var logged bytes.Buffer
			m := start(t, memberOptions{GuardOptions: GuardOptions{Logger: slog.New(slog.NewTextHandler(&logged, nil))}})
			n, _ := network(t, nil, m.url)
			conn, err := n.Conn(other)
			if err != nil {
				t.Fatal(err)
			}
			stream, err := peerpb.NewPeerClient(conn).Messages(t.Context(), grpc.WaitForReady(true))
			if err != nil {
				t.Fatal(err)
			}
			beat, sound, bad := []*raftpb.Message{heartbeat(1)}, []*raftpb.Message{appendOf(2, 10)}, []*raftpb.Message{appendOf(3, 10)}
			sum := entriesChecksum(bad)
			damage(bad[0])
			for _, message := range []*peerpb.Message{{Raft: beat}, {Raft: sound, Checksum: entriesChecksum(sound)}, {Raft: bad, Checksum: sum}} {
				if err := stream.Send(message); err != nil {
					t.Fatal(err)
				}
			}
			for err = stream.CloseSend(); err == nil; {
				_, err = stream.Recv()
			}
			m.stop()
			if status.Code(err) != codes.DataLoss || len(m.got) != 2 || !strings.Contains(logged.String(), "damaged on their way") {
				t.Errorf("the stream ended with %v after %d messages, want DataLoss after 2. The log has %q", err, len(m.got), &logged)
			}
		})
	}
}

// recorded passes on each message with Raft messages that a server receives.
type recorded struct {
	grpc.ServerStream
	got chan<- *peerpb.Message
}

func (r recorded) RecvMsg(m any) error {
	err := r.ServerStream.RecvMsg(m)
	if message, ok := m.(*peerpb.Message); ok && err == nil && len(message.GetRaft()) > 0 {
		r.got <- message
	}
	return err
}

func TestEntriesAreSentWithChecksum(t *testing.T) {
	got := make(chan *peerpb.Message, 1<<16)
	m := start(t, memberOptions{intercept: func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		return next(srv, recorded{ss, got})
	}})
	n, _ := network(t, nil, m.url)
	reach(t, n, m, 1)
	for {
		n.Send([]*raftpb.Message{appendOf(1, 10), heartbeat(1)}) // the heartbeat arrives even if the other link is not up yet
		if message := await.Value(t, "a message", got); len(message.GetRaft()[0].GetEntries()) > 0 {
			if message.Checksum == nil {
				t.Error("entries were sent without a checksum")
			}
			return
		}
	}
}
