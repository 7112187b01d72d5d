package etcdv3

import (
	"context"
	"log/slog"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog"
)

// slowReclaimer frees nothing, and takes longer than the client waits.
type slowReclaimer struct {
	fullBackend
	giveUp   context.CancelFunc
	attempts int
}

func (r *slowReclaimer) Reclaim(context.Context) error {
	r.attempts++
	r.giveUp()
	return nil
}

func TestImpatientClientsCauseOneReclaim(t *testing.T) {
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewDatabase().Open()})
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- store.Run(t.Context()) }()
	t.Cleanup(func() { <-done })
	r := new(slowReclaimer)
	s := &Server{opts: Options{Store: store, Backend: r, QuotaBackendBytes: 1000, MaxRequestBytes: 1 << 20, Logger: slog.New(slog.DiscardHandler)}}
	for range 10 {
		ctx, cancel := context.WithCancel(t.Context())
		r.giveUp = cancel
		if s.checkQuota(ctx, &pb.PutRequest{Key: []byte("k")}) == nil {
			t.Error("a full store has taken a put")
		}
		cancel()
	}
	if r.attempts != 1 {
		t.Errorf("got %d attempts, want 1", r.attempts)
	}
}
