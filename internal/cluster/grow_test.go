package cluster_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func openAlone(t *testing.T, dir string) (*nt.Node, error) {
	t.Helper()
	opts, _, err := config.Load(config.Input{Machine: bubble.Machine(t), Args: []string{
		"--data-dir", dir, "--listen-client-urls", "http://127.0.0.1:0", "--advertise-client-urls", "http://127.0.0.1:1",
		"--listen-peer-urls", "http://127.0.0.1:0",
	}})
	if err != nil {
		t.Fatal(err)
	}
	return nt.Open(t.Context(), opts, slog.New(slog.DiscardHandler))
}

// A single server opens its peer URLs on MemberAdd, even if the request is canceled.
// After it has added a member, the server must refuse to start without its Raft log.
func TestCanceledMemberAddOpensPeerURLs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		n, err := openAlone(t, dir)
		if err != nil {
			t.Fatal(err)
		}
		stop := nt.Run(t, n)
		awaitPublished(t, n)
		if clusterOf(n).PeerPortBound() {
			t.Error("a server alone has opened its peer URLs")
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		add := &mvcc.AddMember{Member: &pb.Member{ID: 77, PeerURLs: []string{"http://127.0.0.1:1"}, IsLearner: true}, MaxLearners: 1}
		_, _ = clusterOf(n).Change(ctx, add)
		select {
		case <-clusterOf(n).Opened():
		default:
			t.Fatal("the peer URLs are not served")
		}
		// The canceled request may have added the member.
		if _, err := clusterOf(n).Change(t.Context(), add); err != nil && !errors.Is(err, mvcc.ErrMemberExists) {
			t.Fatal(err)
		}
		stop()
		if err := os.RemoveAll(filepath.Join(dir, "member", "raft")); err != nil {
			t.Fatal(err)
		}
		if n, err := openAlone(t, dir); err == nil || !strings.Contains(err.Error(), "its Raft log is missing") {
			t.Errorf("a member without its Raft log starts alone: %v", err)
			_ = n.Close()
		}
	})
}

// Adding a second voter succeeds even if that voter is not running and the cluster therefore loses its quorum.
func TestAddSecondVoterWithoutQuorum(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		n, err := openAlone(t, t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		defer nt.Run(t, n)()
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		awaitPublished(t, n)
		add := &mvcc.AddMember{Member: &pb.Member{ID: 77, PeerURLs: []string{"http://127.0.0.1:1"}}}
		if members, err := clusterOf(n).Change(ctx, add); err != nil || len(members) != 2 || !clusterOf(n).Log().Configured(77) {
			t.Fatalf("Change: got members %v, error %v; want 2 members, with 77 in Raft's configuration", members, err)
		}
		if err := clusterOf(n).Configure(ctx); err != nil {
			t.Error(err)
		}
	})
}

// awaitPublished waits until a single server has written its own entry.
func awaitPublished(t *testing.T, n *nt.Node) {
	t.Helper()
	await.Until(t, "the server's entry in the log", func() bool {
		if _, err := n.Data.Do(nt.Patient(t), &mvcc.Barrier{}, 0); err != nil {
			t.Fatal(err)
		}
		return n.Data.Index().Member() != nil
	})
}
