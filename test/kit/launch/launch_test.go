package launch

import (
	"errors"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/child"
)

func TestRestartIgnoresTheEarlierReadyLine(t *testing.T) {
	s := Run(t, Options{})
	if s.Launch() == nil {
		t.Fatal("a running server was started again")
	}
	assert.OK(t, s.Kill())
	if err := s.StartWith(t.Context(), "--max-txn-ops=many"); !errors.Is(err, child.ErrExited) || !strings.Contains(err.Error(), "max-txn-ops") {
		t.Errorf("got %v, want the exit and the server's message", err)
	}
}

func TestFailedStartLeavesNoProcess(t *testing.T) {
	s := Prepare(t, Options{Wrapper: []string{"sh", "-c", "exec sleep 600"}, StartTimeout: time.Millisecond})
	if err := s.Start(t.Context()); err == nil || s.Running() {
		t.Errorf("got the error %v, and Running is %v", err, s.Running())
	}
}

func TestCrashIsNotHiddenByRestart(t *testing.T) {
	s, err := Start(t.Context(), Options{Dir: t.TempDir()})
	assert.OK(t, err)
	defer s.Kill()
	assert.OK(t, s.Signal(syscall.SIGABRT))
	<-s.Exited()
	assert.OK(t, s.Start(t.Context()))
	for _, err := range []error{s.Kill(), s.Stop()} {
		if err == nil || !strings.Contains(err.Error(), "SIGABRT") {
			t.Errorf("got %v, want the crash", err)
		}
	}
}

// TestPair runs the example in the package's comment.
func TestPair(t *testing.T) {
	dir := t.TempDir()
	pair := PrepareCluster(t, 2, Options{NoInitialCluster: true})
	for _, s := range pair {
		s.Flags = []string{"--peers=" + Peers(pair...), "--witness=" + dir}
	}
	assert.OK(t, StartAll(t.Context(), pair...))
	list, err := pb.NewClusterClient(pair[1].Dial(t)).MemberList(t.Context(), &pb.MemberListRequest{})
	if err != nil || len(list.Members) != 2 {
		t.Errorf("got %v and %v, want two members", list, err)
	}
}
