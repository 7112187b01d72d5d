package etcdv3

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Even if one user has many logins queued, another user waits for only one password check.
func TestPasswordQueueIsFair(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		p := newPasswords()
		p.turns = make(chan struct{}, 1)
		first, release := make(chan struct{}), make(chan struct{})
		var order []string
		var mu sync.Mutex
		var all sync.WaitGroup
		log := func(user string) {
			all.Go(func() {
				if err := p.turn(t.Context(), user, func() { mu.Lock(); order = append(order, user); mu.Unlock() }); err != nil {
					t.Error(err)
				}
			})
		}
		all.Go(func() { _ = p.turn(t.Context(), "a", func() { close(first); <-release }) })
		<-first
		for range 50 {
			log("a")
		}
		synctest.Wait()
		log("b")
		synctest.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := p.turn(ctx, "a", func() { t.Error("a canceled login ran") }); status.Code(err) != codes.Canceled && !errors.Is(err, context.Canceled) {
			t.Errorf("a client that has gone: %v", err)
		}
		close(release)
		all.Wait()
		at := 0
		for order[at] != "b" {
			at++
		}
		if at > 2 || len(order) != 51 || len(p.users) != 0 {
			t.Errorf("b came after %d of a, of %d, and %d users are left", at, len(order), len(p.users))
		}
	})
}

// The cached password stops matching when the password changes.
func TestPasswordCacheFollowsChanges(t *testing.T) {
	p := newPasswords()
	hash := func(password string) []byte {
		h, err := p.hash(t.Context(), "u", password, bcrypt.MinCost)
		if err != nil {
			t.Fatal(err)
		}
		return h
	}
	old, now := hash("old"), hash("now")
	for _, c := range []struct {
		password string
		hash     []byte
		want     bool
	}{{"old", old, true}, {"old", old, true}, {"now", old, false}, {"old", now, false}, {"now", now, true}, {"", now, false}, {"old", now, false}} {
		if got, err := p.matches(t.Context(), "u", c.password, c.hash); err != nil || got != c.want {
			t.Errorf("password %q: matches = %t, error %v; want no error, and a match only with its own hash", c.password, got, err)
		}
	}
}

// TestLoginWithoutRoot tries to log in to a restored store that has authentication enabled but no users.
func TestLoginWithoutRoot(t *testing.T) {
	log := memory.NewDatabase().Open()
	var entries []drivers.Entry
	r := mvcc.NewRestorer(-1, func(e drivers.Entry) error { entries = append(entries, e); return nil })
	if err := r.Finish(&mvcc.Metadata{AuthRev: 2, AuthEnabled: true}); err != nil {
		t.Fatal(err)
	}
	if err := log.Append(t.Context(), drivers.End{}, &drivers.Batch{ID: drivers.BatchID{1}, Entries: entries}); err != nil {
		t.Fatal(err)
	}
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: log})
	if err != nil {
		t.Fatal(err)
	}
	s := &authServer{Server: New(Options{Store: store, MaxRequestBytes: 1 << 20})}
	if _, err := s.Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "u", Password: "p"}); !errors.Is(err, rpctypes.ErrGRPCAuthFailed) {
		t.Error(err)
	}
}
