package etcdv3

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// A store with logins of many users has one place in the line for hashing.
func TestStoresTakeTurnsAtHashing(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		o := Options{HashingSlots: make(chan struct{}, 1), Share: new(budget.Governor).NewShare(1 << 30)}
		flood, quiet := New(o), New(o)
		var order []*Server
		release := make(chan struct{})
		for i, s := range append(slices.Repeat([]*Server{flood}, 20), quiet) {
			go s.passwords.turn(t.Context(), fmt.Sprint(i), func() { <-release; order = append(order, s) })
			synctest.Wait()
		}
		close(release)
		synctest.Wait()
		if at := slices.Index(order, quiet); at != 1 {
			t.Errorf("the quiet store's login had place %d, want 1", at)
		}
	})
}

func TestCostlyHashIsNotChecked(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("secret"), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	p := New(Options{Share: new(budget.Governor).NewShare(1 << 30)}).passwords
	if right, err := p.matches(t.Context(), "u", "secret", hash); !right {
		t.Errorf("a cheap hash was refused: %v", err)
	}
	if _, err := p.matches(t.Context(), "u", "secret", bytes.Replace(hash, []byte("$04$"), []byte("$13$"), 1)); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("a costly hash: got %v, want FailedPrecondition", err)
	}
}

// Slow readers use up only their own store's snapshots.
func TestSlowSnapshotReadersHoldNoSharedSlot(t *testing.T) {
	path, _ := database(t)
	simtime.Test(t, func(t *testing.T) {
		o := Options{Snapshots: neverSending{snapshots{path: path}}, SnapshotSlots: make(chan struct{}, 1), Share: new(budget.Governor).NewShare(1 << 30), Logger: slog.New(slog.DiscardHandler)}
		slow, other := &maintenanceServer{Server: New(o)}, &maintenanceServer{Server: New(o)}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for range maxFairSnapshots {
			go slow.Snapshot(&pb.SnapshotRequest{}, &sentSnapshot{ctx: ctx, then: func() { <-ctx.Done() }})
		}
		synctest.Wait()
		if err := slow.Snapshot(&pb.SnapshotRequest{}, &sentSnapshot{ctx: ctx}); status.Code(err) != codes.ResourceExhausted {
			t.Errorf("a snapshot above the store's limit: got %v, want ResourceExhausted", err)
		}
		o.SnapshotSlots <- struct{}{} // a third store makes a snapshot
		done := make(chan error, 1)
		go func() { done <- other.Snapshot(&pb.SnapshotRequest{}, &sentSnapshot{ctx: ctx}) }()
		if synctest.Wait(); len(done) > 0 {
			t.Error("a snapshot did not wait for a slot")
		}
		<-o.SnapshotSlots
		if err := <-done; err != nil {
			t.Errorf("the other store's snapshot: %v", err)
		}
	})
}

// neverSending has the method Send, as the real Snapshots has. A host must not use it.
type neverSending struct{ snapshots }

func (neverSending) Send(context.Context, func(*etcdfile.Stream)) error {
	panic("a slow reader would hold a shared slot")
}
