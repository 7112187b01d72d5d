package sqllog

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// readAfter postpones a read of the key k, and runs meanwhile during the wait.
func (s *server) readAfter(ctx context.Context, meanwhile func()) error {
	ready, done := make(chan struct{}), make(chan error)
	go func() {
		done <- s.Postpone(ctx, Postponement{Ready: ready}, func(ctx context.Context) error {
			_, _, err := s.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
			return err
		})
	}()
	synctest.Wait()
	meanwhile()
	close(ready)
	return <-done
}

// leaderless is a log whose ReadIndex can be made to fail.
type leaderless struct {
	drivers.Log
	lost bool
}

func (l *leaderless) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	if l.lost {
		return drivers.Bounds{}, drivers.ErrNoLeader
	}
	return l.Log.ReadIndex(ctx)
}

func TestPostponedReadSurvivesTheLeader(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		log := new(leaderless)
		s := start(t, memory.NewDatabase(), func(o *Options) { log.Log, o.Log = o.Log, log })
		if err := s.readAfter(t.Context(), func() { log.lost = true }); err != nil {
			t.Error(err)
		}
		if err := s.readAfter(t.Context(), func() {}); !errors.Is(err, drivers.ErrNoLeader) {
			t.Errorf("a read that begins without a leader ends with %v", err)
		}
	})
}

func TestPostponedReadSurvivesItsLogin(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := start(t, memory.NewDatabase())
		s.must(&pb.AuthUserAddRequest{Name: mvcc.RootName})
		s.must(&pb.AuthUserGrantRoleRequest{User: mvcc.RootName, Role: mvcc.RootName})
		s.must(&mvcc.EnableAuth{TokenKey: make([]byte, 32)})
		ctx := WithCaller(t.Context(), &mvcc.Caller{User: mvcc.RootName, LoginRev: s.Index().AuthRev})
		err := s.readAfter(ctx, func() {
			if _, err := s.Do(ctx, &pb.AuthRoleAddRequest{Name: "new"}, 0); err != nil {
				t.Error(err)
			}
		})
		if err != nil {
			t.Error(err)
		}
		if err := s.readAfter(ctx, func() {}); !errors.Is(err, mvcc.ErrAuthOldRevision) {
			t.Errorf("a read that begins with an old login ends with %v", err)
		}
	})
}
