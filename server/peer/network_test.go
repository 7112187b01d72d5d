package peer

import (
	"bytes"
	"context"
	"errors"
	"path/filepath"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

// MsgApps arrive in order, and so do heartbeats.
func TestOrder(t *testing.T) {
	m := start(t, memberOptions{})
	n, r := network(t, nil, m.url)
	reach(t, n, m, 1)
	const rounds, each = 8, 1000
	apps, beats := uint64(0), uint64(1)
	for round := range rounds {
		for i := range each {
			size := 0
			if i%3 > 0 {
				size = i
			}
			n.Send([]*raftpb.Message{appendOf(uint64(round*each+i+1), size), heartbeat(uint64(round*each + i + 2))})
		}
		for seen := 0; seen < 2*each; {
			got := await.Value(t, "a message", m.got)
			switch {
			case got.GetType() == raftpb.MsgApp && got.GetIndex() == apps+1:
				apps++
			case got.GetType() == raftpb.MsgHeartbeat && got.GetTerm() == beats+1:
				beats++
			case got.GetType() == raftpb.MsgHeartbeat && got.GetTerm() == 1:
				continue // a leftover heartbeat from the helper function reach
			default:
				t.Fatalf("%v after index %d and term %d", got, apps, beats)
			}
			seen++
		}
	}
	if len(r.unreachable) > 0 {
		t.Error("reported unreachable")
	}
}

// A message that is sent before the first connection is ready is not lost.
func TestBeforeConnected(t *testing.T) {
	m := start(t, memberOptions{})
	n, _ := network(t, nil, m.url)
	n.Send([]*raftpb.Message{heartbeat(1)})
	await.Value(t, "the message", m.got)
}

// A new stream carries messages even if a failed attempt has closed the queue.
func TestNewStreamReopensQueue(t *testing.T) {
	m := start(t, memberOptions{})
	n, _ := network(t, nil)
	addresses, err := parseURLs([]string{m.url})
	if err != nil {
		t.Fatal(err)
	}
	l, err := n.link(common{id: other, reports: n.reports, healthLog: newHealthLog(&n.o, other, nil), presence: newPresence()}, "control", addresses)
	if err != nil {
		t.Fatal(err)
	}
	defer l.conn.Close()
	l.queue.drop() // as after an attempt that failed
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- l.stream(ctx) }()
	await.Until(t, "the stream to open", func() bool { return l.active.Load() != 0 })
	l.send(heartbeat(1))
	await.Value(t, "the message", m.got)
	cancel()
	<-ended
}

// Messages to members that are down, unknown or silent are reported as lost.
func TestSendToUnreachable(t *testing.T) {
	lost := func(t *testing.T, urls ...string) {
		n, r := network(t, nil, urls...)
		for i := range 100 {
			n.Send([]*raftpb.Message{appendOf(uint64(i), 1<<20), heartbeat(1)})
		}
		if id := await.Value(t, "the report of a loss", r.unreachable); id != other {
			t.Errorf("member %x was reported, want the recipient", id)
		}
		n.Send([]*raftpb.Message{{Type: raftpb.MsgSnap.Enum(), From: new(uint64(self)), To: new(uint64(other))}})
		if id := await.Value(t, "the report of a failed snapshot", r.snapshots); id != other {
			t.Errorf("member %x was reported, want the recipient", id)
		}
	}
	t.Run("closed port", func(t *testing.T) { lost(t, closedPort(t)) })
	t.Run("no such socket", func(t *testing.T) { lost(t, "unix://"+filepath.Join(t.TempDir(), "none")) })
	t.Run("not known", func(t *testing.T) { lost(t) })
	t.Run("no URL", func(t *testing.T) { lost(t, "ftp://nowhere") })
	bubble.Run(t, "silent", func(t *testing.T) { lost(t, silent(t)) })
}

// A member that stays down is reported as unreachable once per stream, not once per message.
func TestReportedOnce(t *testing.T) {
	n, r := network(t, nil, closedPort(t))
	await.Value(t, "a report", r.unreachable)
	for range 1000 {
		n.Send([]*raftpb.Message{appendOf(1, 1), heartbeat(1)})
	}
	n.Close()
	if got := len(r.unreachable); got > 1 { // the second stream may report too
		t.Errorf("got %d more reports, want at most 1", got)
	}
}

// Heartbeats arrive even while MsgApps are blocked and their queue overflows.
func TestHeartbeatsPass(t *testing.T) {
	release := make(chan struct{})
	m := start(t, memberOptions{hold: func(m *raftpb.Message) {
		if m.GetType() == raftpb.MsgApp {
			<-release
		}
	}})
	n, r := network(t, nil, m.url)
	reach(t, n, m, 1)
	for i := range 200 {
		n.Send([]*raftpb.Message{appendOf(uint64(i), 1<<20)})
	}
	await.Value(t, "the report that the queue is full", r.unreachable)
	for term := range uint64(100) {
		n.Send([]*raftpb.Message{heartbeat(term + 2)})
		for await.Value(t, "a heartbeat", m.got).GetTerm() != term+2 {
		}
	}
	close(release)
	for index := uint64(0); index < 63; { // the queue holds at least 63 messages of just over 1 MiB
		got := await.Value(t, "a MsgApp", m.got)
		if got.GetType() != raftpb.MsgApp {
			continue
		}
		if got.GetIndex() != index {
			t.Fatalf("index %d, want %d", got.GetIndex(), index)
		}
		index++
	}
}

// TestReconnect restarts the member on its address several times.
func TestReconnect(t *testing.T) {
	m := start(t, memberOptions{url: closedPort(t)})
	n, r := network(t, nil, m.url)
	reach(t, n, m, 1)
	for range 3 {
		m.stop()
		await.Value(t, "a report of the break", r.unreachable)
		n.Send([]*raftpb.Message{heartbeat(2)})
		m = start(t, memberOptions{url: m.url})
		began := time.Now()
		reach(t, n, m, 3)
		t.Logf("reached after %v", time.Since(began))
		conn, err := n.Conn(other)
		if err != nil {
			t.Fatal(err)
		}
		n.Retry(other)
		awaitCall(t, peerpb.NewPeerClient(conn))
	}
}

// If the stream breaks after a snapshot was sent, the snapshot is reported as lost.
func TestSnapshotOnBrokenStream(t *testing.T) {
	m := start(t, memberOptions{})
	n, r := network(t, nil, m.url)
	n.Send([]*raftpb.Message{{Type: raftpb.MsgSnap.Enum(), From: new(uint64(self)), To: new(uint64(other)), Snapshot: &raftpb.Snapshot{Data: []byte("s")}}})
	if got := await.Value(t, "the snapshot", m.got); string(got.GetSnapshot().GetData()) != "s" {
		t.Errorf("got %v, want the snapshot that was sent", got)
	}
	m.stop()
	await.Value(t, "a report", r.snapshots)
}

// A member is reachable even if only one of its URLs works.
func TestTwoURLs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := start(t, memberOptions{})
		for what, urls := range map[string][]string{
			"closed first": {closedPort(t), m.url}, "silent first": {silent(t), m.url}, "good first": {m.url, closedPort(t)},
		} {
			n, _ := network(t, nil, urls...)
			reach(t, n, m, 1)
			n.Close()
			t.Log(what)
		}
	})
}

// Retry is safe while connections are being created.
func TestRetryWhileConnecting(t *testing.T) {
	m := start(t, memberOptions{})
	n, _ := network(t, nil)
	ctx, cancel := context.WithCancel(t.Context())
	var showing sync.WaitGroup
	showing.Go(func() {
		for ctx.Err() == nil {
			n.Retry(other)
		}
	})
	for i := range 20 {
		n.SetPeers(map[uint64][]string{other: {m.url, closedPort(t)}})
		reach(t, n, m, uint64(i+1))
		n.SetPeers(map[uint64][]string{})
	}
	cancel()
	showing.Wait()
}

// A member's URLs change while one connection is broken. The old URLs stay in use until all connections are broken.
func TestMoveWhileReconnecting(t *testing.T) {
	a, b := start(t, memberOptions{}), start(t, memberOptions{})
	n, _ := network(t, nil, a.url)
	reach(t, n, a, 1)
	p := n.peer(other)
	await.Until(t, "all links to be active", func() bool {
		return !slices.ContainsFunc(p.links(), func(l *link) bool { return l.active.Load() == 0 })
	})
	p.control.active.Store(0)
	n.SetPeers(map[uint64][]string{other: {b.url}})
	p.control.onStreamEnd()
	if n.peer(other) != p {
		t.Error("one broken connection closed the others")
	}
	reach(t, n, a, 2)
	a.stop()
	reach(t, n, b, 3)
}

// If a member's URL changes, the old URL is used until that member stops. SetPeers keeps the connections to unchanged members,
// and closes the connections to removed members.
func TestSetPeers(t *testing.T) {
	a, b := start(t, memberOptions{}), start(t, memberOptions{})
	third := start(t, memberOptions{GuardOptions: GuardOptions{Self: 0xd}})
	n, r := network(t, nil)
	n.SetPeers(map[uint64][]string{other: {a.url}, 0xd: {third.url}, self: {"http://127.0.0.1:1"}})
	kept, err := n.Conn(0xd)
	if err != nil {
		t.Fatal(err)
	}
	reach(t, n, a, 1)
	await.Until(t, "the connection", func() bool { return n.peer(other).connected() })
	n.SetPeers(map[uint64][]string{other: {b.url}, 0xd: {third.url}})
	reach(t, n, a, 2)
	a.stop()
	reach(t, n, b, 3)
	if same, err := n.Conn(0xd); same != kept || err != nil {
		t.Errorf("another connection to a member that has not moved: %v", err)
	}
	n.SetPeers(map[uint64][]string{})
	for len(r.unreachable) > 0 {
		<-r.unreachable
	}
	n.Send([]*raftpb.Message{heartbeat(9)})
	await.Value(t, "a report of a member that is gone", r.unreachable)
	if _, err := n.Conn(other); !errors.Is(err, ErrUnknownPeer) {
		t.Errorf("Conn = %v, want ErrUnknownPeer", err)
	}
}

// A member announces its URLs when a stream opens and when they change. Invalid URLs are ignored.
func TestLocated(t *testing.T) {
	m := start(t, memberOptions{url: closedPort(t)})
	n, _ := network(t, nil, m.url)
	reach(t, n, m, 1)
	n.Located([]string{"nowhere"}, 3)
	n.Located([]string{"http://a:1", "http://b:1"}, 5)
	located := func(m *member) {
		t.Helper()
		if got, want := await.Value(t, "the announced URLs", m.located), (place{self, "http://a:1 http://b:1", 5}); got != want {
			t.Errorf("%+v, want %+v", got, want)
		}
	}
	located(m)
	n.Located([]string{"http://c:1"}, 4)
	m.stop()
	m = start(t, memberOptions{url: m.url})
	located(m)
	third := start(t, memberOptions{GuardOptions: GuardOptions{Self: 0xd}})
	n.SetPeers(map[uint64][]string{other: {m.url}, 0xd: {third.url}})
	located(third)
}

// Close leaves no goroutine, whatever state the connections are in.
func TestClose(t *testing.T) {
	release := make(chan struct{})
	defer close(release)
	m := start(t, memberOptions{hold: func(*raftpb.Message) { <-release }})
	n, r := network(t, nil)
	n.SetPeers(map[uint64][]string{other: {m.url}, 0xc: {closedPort(t)}, 0xd: {silent(t)}, 0xe: {closedPort(t), silent(t)}})
	for range 200 {
		n.Send([]*raftpb.Message{appendOf(1, 1<<20), heartbeat(1)})
	}
	await.Value(t, "a loss", r.unreachable)
	n.Close()
	var stacks bytes.Buffer
	if err := pprof.Lookup("goroutine").WriteTo(&stacks, 1); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"peer.(*link)", "peer.(*reports)", "peer.(*Network)"} {
		if strings.Contains(stacks.String(), name) {
			t.Errorf("%s still runs after Close:\n%s", name, stacks.String())
		}
	}
	n.Close()
	n.SetPeers(map[uint64][]string{other: {m.url}})
	n.Send([]*raftpb.Message{heartbeat(1)})
	n.Retry(other)
	if _, err := n.Conn(other); !errors.Is(err, ErrUnknownPeer) {
		t.Errorf("Conn = %v, want ErrUnknownPeer", err)
	}
}
