package etcdv3

import (
	"context"
	"errors"
	"log/slog"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog"
)

type fullBackend struct{ Backend }

func (fullBackend) Size(context.Context) (total, inUse int64, err error) {
	return 1 << 40, 1 << 40, nil
}

// A transaction without puts is accepted even if the quota is exceeded, and raises no alarm. Otherwise space could never be freed.
func TestQuotaLetsDeletesPass(t *testing.T) {
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewDatabase().Open()})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- store.Run(ctx) }()
	s := &Server{opts: Options{Store: store, Backend: fullBackend{}, QuotaBackendBytes: 1000, MaxRequestBytes: 1 << 20, Logger: slog.New(slog.DiscardHandler)}}
	del := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("k")}}}
	if err := s.checkQuota(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{del}}); err != nil {
		t.Errorf("a transaction that deletes: %v", err)
	}
	if n := len(store.Index().Alarms()); n != 0 {
		t.Errorf("got %d alarms, want none", n)
	}
	if err := s.checkQuota(ctx, &pb.PutRequest{Key: []byte("k")}); !errors.Is(err, rpctypes.ErrGRPCNoSpace) {
		t.Errorf("put: got %v, want ErrGRPCNoSpace", err)
	}
	if !store.Index().Alarmed(int32(pb.AlarmType_NOSPACE)) {
		t.Error("no alarm")
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// lostBackend is a database that cannot be reached.
type lostBackend struct{ Backend }

func (lostBackend) Size(context.Context) (total, inUse int64, err error) {
	return 0, 0, errors.New("failed to connect to user=keelson")
}

// If the database is unreachable, clients get ErrGRPCUnhealthy. That error does not reveal the database's connection details.
func TestQuotaHidesTheDatabase(t *testing.T) {
	s := &Server{opts: Options{Backend: lostBackend{}, QuotaBackendBytes: 1000, Logger: slog.New(slog.DiscardHandler)}}
	if err := s.checkQuota(t.Context(), &pb.PutRequest{Key: []byte("k")}); !errors.Is(err, rpctypes.ErrGRPCUnhealthy) {
		t.Errorf("got %v, want ErrGRPCUnhealthy", err)
	}
}
