package standby

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file implements ST11. A log that has lost the commit of a cutover looks like one whose server has stopped before that commit.
// So the source must remember the difference.

// sealed returns the record whose fence is the seal of an attempt.
func sealed(cutting mvcc.Standby) mvcc.Standby {
	next := *following(cutting)
	next.Attempt++
	return next
}

// recordOwner commits the request of takeOver. The pause limits everything that can still be taken back.
func (s *Standby) recordOwner(ctx, paused context.Context, source *etcdclient.Conn, m *mvcc.Mirror) error {
	if !s.opts.MayLoseCommits {
		return step("record the cutover", s.commit(paused, m))
	}
	seal := sealed(m.Expect)
	// Once the record counts the seal as an attempt, undoAttempts lifts it whenever it arrives.
	takeBack := func() {
		if !s.trySwap(ctx, m.Expect, seal) {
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
		case record.Phase == mvcc.Owner:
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
