package host

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// mined is a log that discards everything, and panics at fixture.bomb.
type mined struct {
	f   *fixture
	red bool
}

func (mined) Enabled(context.Context, slog.Level) bool { return true }
func (m mined) WithGroup(string) slog.Handler          { return m }

func (m mined) WithAttrs(attrs []slog.Attr) slog.Handler {
	m.red = m.red || slices.ContainsFunc(attrs, slog.String("store", "red").Equal)
	return m
}

func (m mined) Handle(_ context.Context, r slog.Record) error {
	if bomb := m.f.bomb.Load(); m.red && bomb != nil && strings.Contains(r.Message, *bomb) {
		panic("boom")
	}
	return nil
}

func TestPanicEndsOneStore(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	red, green := f.create("red"), f.create("green")
	f.watch(green)
	reload := func() {
		f.must(f.stores.Suspend(ctx, &adminpb.StoreRequest{Name: "red"}))
		f.must(f.stores.Resume(ctx, &adminpb.StoreRequest{Name: "red"}))
		f.owner(red)
	}
	for _, c := range []struct {
		where, message string
		cause          func()
	}{
		{"a call", "user", func() {
			_, _ = pb.NewAuthClient(f.as(red)).UserAdd(nt.Patient(t), &pb.AuthUserAddRequest{Name: "u", Password: "p"})
		}},
		{"a background task", "scrubbed the log", func() {
			kv := pb.NewKVClient(f.as(red))
			put := nt.Must[*pb.PutResponse](t)(kv.Put(nt.Patient(t), &pb.PutRequest{Key: []byte("owner"), Value: []byte("red")}))
			_, _ = kv.Compact(nt.Patient(t), &pb.CompactionRequest{Revision: put.Header.Revision})
		}},
		{"the load", "loaded the log", reload},
		{"Raft's loop", "the leader has changed", reload},
	} {
		reload() // forgets the last failure
		awaitEnd := f.watch(red)
		f.bomb.Store(&c.message)
		c.cause()
		awaitEnd()
		await.Until(t, "the report of a panic in "+c.where, func() bool { return strings.Contains(f.Stats()["red"].LastError, "panic: boom") })
		f.bomb.Store(nil)
		await.Until(t, "the store after a panic in "+c.where, func() bool { return f.owner(red) == "red" })
		if s := f.Stats()["green"]; s.Connections == 0 || s.LastError != "" {
			t.Errorf("after a panic in %s, the other store has %+v", c.where, s)
		}
	}
}
