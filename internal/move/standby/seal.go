package standby

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Postgres may lose the commit that records Owner, as in a failover. The log then looks like one whose server has stopped before that
// commit. A server would give the attempt up, and lift the fence, although the store has taken writes as the owner. So the source must
// remember the difference. It does by a second fence, the seal, which has the number of the next attempt. No server lifts a fence that
// its record does not know.

// sealed returns the record whose fence is the seal of an attempt.
func sealed(cutting mvcc.Standby) mvcc.Standby {
	next := *following(cutting)
	next.Attempt++
	return next
}

// recordOwner commits the request of takeOver. The pause limits everything that can still be taken back. A seal is taken back only if the
// commit certainly has not happened. After any other failure the source stays fenced, and an operator decides.
func (s *Standby) recordOwner(ctx, paused context.Context, source *etcdclient.Conn, m *mvcc.Mirror) error {
	if !s.opts.MayLoseCommits {
		return step("record the cutover", s.commit(paused, m))
	}
	seal := sealed(m.Expect)
	// Once the record counts the seal as an attempt, undoAttempts lifts it whenever it arrives.
	takeBack := func() {
		recorded := s.trySwap(ctx, m.Expect, seal)
		if !recorded { // another server may have given the attempt up
			s.trySwap(ctx, *following(m.Expect), seal)
		}
	}
	if err := setFence(paused, source, pb.AlarmRequest_ACTIVATE, seal.Fence()); err != nil {
		takeBack() // no commit was sent
		return step("seal the fence", err)
	}
	switch err := s.commit(ctx, m); {
	case errors.Is(err, mvcc.ErrOutdated): // another server has given the attempt up first
		takeBack()
		return step("record the cutover", err)
	case err != nil:
		return fmt.Errorf("record the cutover: %w. The source stays fenced, and keelson status has the remedy", err)
	}
	return nil
}

// judgeAlarms is like alarms.foreign. But a seal is normal while its attempt runs, so judgeAlarms waits for the end of that attempt.
func (s *Standby) judgeAlarms(ctx context.Context, a alarms) error {
	for {
		changed := s.recorded.next()
		record := s.record()
		err := a.foreign(record)
		switch {
		case !errors.Is(err, errLostAttempt):
			return err
		case record.Phase == mvcc.Owner: // the attempt has succeeded, and its seal stays
			return nil
		case record.Phase != mvcc.Cutting || record.Diverged != "":
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return err
		}
	}
}
