package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Alarms implements httpapi.Health. It lists a CORRUPT alarm only if the alarm applies to this server, as a fence does.
func (s *Store) Alarms() []pb.AlarmType {
	var types []pb.AlarmType
	ix := s.Data.Index()
	for _, a := range ix.Alarms() {
		if t := pb.AlarmType(a.Type); t != pb.AlarmType_CORRUPT || s.Corrupt(ix) || ix.Fenced() {
			types = append(types, t)
		}
	}
	return types
}

// HasLeader implements httpapi.Health.
func (s *Store) HasLeader() bool { return s.Group.HasLeader() }

// IsLearner implements httpapi.Health.
func (s *Store) IsLearner() bool { return s.raft != nil && !s.raft.Serves() }

// LinearizableRead implements httpapi.Health. It also waits until this server's client URLs are published.
// etcd makes every request wait for that.
func (s *Store) LinearizableRead(ctx context.Context) error {
	if err := s.root.pending(); err != nil {
		return err
	}
	_, err := s.Data.Linearizable(ctx)
	if err == nil {
		select {
		case <-s.ready:
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	if err == nil {
		if err = s.healthy(ctx); s.raft == nil && errors.Is(err, drivers.ErrReadOnly) && !errors.Is(err, sqllog.ErrStorage) {
			err = nil // only writes fail, and they do so on all servers of the database
		}
	}
	if err == nil && s.relay != nil {
		return s.relay.Serves()
	}
	return explainForOperator(err)
}

// explainForOperator rewords err for operators. The server's log has the original error.
func explainForOperator(err error) error {
	if err == nil {
		return nil
	}
	return errors.New(etcdv3.Explain(err))
}

// SerializableRead implements httpapi.Health. It is the only check of /livez, and a failing /livez gets the server restarted.
// So this check ignores the failures that a restart does not fix:
//   - a full disk: reads still work, and a restart may fail
//   - any failure of a --datastore
//   - a deleted directory: only the running server still has the data
//   - a database that cannot be read: the server would not start, and its memory may have the only copy
//   - a diverged log: an operator must decide how to continue
//   - the first minutes of a stall with --sync=relaxed: a restart would lose writes
func (s *Store) SerializableRead(ctx context.Context) error {
	if s.outlastsStall() {
		return nil
	}
	err := s.healthy(ctx)
	if errors.Is(err, drivers.ErrNoSpace) || errors.Is(err, drivers.ErrDiverged) || errors.Is(err, fs.ErrNotExist) ||
		damage.WhollyUnreadable(err) || s.raft == nil {
		return nil
	}
	return explainForOperator(err)
}

// failure returns the error of the last storage operation, or nil.
func (s *Store) failure() error {
	if err := s.diskFailure(); err != nil {
		return err
	}
	return s.Data.Failure()
}

// healthy returns the current storage error, or nil. Unlike Store.failure, which just returns the last recorded error, healthy also
// tests whether the storage still fails.
func (s *Store) healthy(ctx context.Context) error {
	if err := s.diskFailure(); err != nil {
		return err
	}
	err := s.Data.Failure()
	if err == nil || errors.Is(err, sqllog.ErrTimeout) && !s.quorate() {
		return nil // a timeout without a quorum does not mean that this server's storage fails
	}
	return s.Data.Probe(ctx)
}

func (s *Store) diskFailure() error {
	if s.raft == nil {
		return nil
	}
	return cmp.Or(s.raft.DiskFailure(), s.stallFailure())
}

// quorate reports whether enough servers are connected for a write.
func (s *Store) quorate() bool { return s.raft == nil || s.raft.Quorate() }

// Corrupt reports whether a CORRUPT alarm applies to this server.
func (s *Store) Corrupt(ix *mvcc.Index) bool {
	if s.raft == nil {
		return ix.Alarmed(int32(pb.AlarmType_CORRUPT))
	}
	return s.raft.Corrupt(ix)
}

// reportDiverged feeds Store.Diverged. Its reader may end the process at once, so a shared log must have recorded the loss by then.
func (s *Store) reportDiverged(err error) {
	if s.equals == nil {
		s.diverged <- err
		return
	}
	s.equals.Diverged(func() { s.diverged <- err })
}

// withDataDescription adds what a member holds to an error that says that its history differs from the leader's. The driver cannot tell which
// side has the data, and the member no longer answers, so the operator has no other way to see it.
func (s *Store) withDataDescription(err error) error {
	if s.raft == nil || !errors.Is(err, drivers.ErrDiverged) {
		return err
	}
	return fmt.Errorf("%w. %s", err, describeData(s.Data.Index()))
}

func describeData(ix *mvcc.Index) string {
	if ix.Rev > 1 {
		return fmt.Sprintf("This member has %s, at revision %d", human.Count(ix.Keys(), "key"), ix.Rev)
	}
	return "This member has never stored a key: do not continue with it"
}
