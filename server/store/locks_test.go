package store_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// A stopping server fails a waiting Lock call and deletes that call's key. Otherwise the key would block other clients after the
// restart.
func TestStopWithWaitingLocks(t *testing.T) {
	port, err := ports.Free()
	if err != nil {
		t.Fatal(err)
	}
	url := "http://" + ports.At(port)
	opts, _, err := config.Load(config.Input{Args: []string{"--data-dir=" + t.TempDir(), "--listen-client-urls=" + url, "--advertise-client-urls=" + url}})
	if err != nil {
		t.Fatal(err)
	}
	conn, err := grpc.NewClient(ports.At(port), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	count := func() int64 {
		t.Helper()
		resp, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("l/"), RangeEnd: []byte("l0")}, grpc.WaitForReady(true))
		if err != nil {
			t.Fatal(err)
		}
		return resp.Count
	}
	run := func(fn func()) {
		t.Helper()
		n, err := nt.Open(t.Context(), opts, slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- n.Run(ctx) }()
		fn()
		stop()
		if err := errors.Join(<-done, n.Close()); err != nil {
			t.Fatal(err)
		}
	}
	lock := func() error {
		_, err := v3lockpb.NewLockClient(conn).Lock(t.Context(), &v3lockpb.LockRequest{Name: []byte("l")}, grpc.WaitForReady(true))
		return err
	}
	waited := make(chan error, 1)
	run(func() {
		if err := lock(); err != nil {
			t.Fatal(err)
		}
		go func() { waited <- lock() }()
		await.Until(t, "the second client's key", func() bool { return count() == 2 })
	})
	if err := <-waited; !errors.Is(err, rpctypes.ErrGRPCStopped) {
		t.Errorf("the client that waited: %v", err)
	}
	run(func() {
		if n := count(); n != 1 {
			t.Errorf("%d keys of the lock are left, want 1", n)
		}
	})
}
