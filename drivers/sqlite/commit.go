package sqlite

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
)

// commit commits the writer's transaction to memory. On failure it rolls back.
func (l *Log) commit() error {
	err := l.writer.commit.run()
	if err == nil && !l.writer.conn.c.AutoCommit() {
		err = errors.New("the COMMIT has not ended the transaction")
	}
	if err != nil {
		return errors.Join(err, l.abandon())
	}
	return nil
}

// transact runs fn in a transaction, and commits to memory. The next save makes the change durable. The caller must hold Log.token.
func (l *Log) transact(fn func(*writer) error) error {
	if err := l.writable(); err != nil {
		return err
	}
	err := l.writer.beginClean()
	if err == nil {
		err = fn(l.writer)
	}
	if err != nil {
		return l.explain(errors.Join(err, l.abandon()))
	}
	if err := l.commit(); err != nil {
		return l.explain(err)
	}
	l.saver.afterCommit()
	return nil
}

// markUncertain records that a write is in memory, but may or may not be on disk. Further writes fail until Log.resolve has saved
// this write.
func (l *Log) markUncertain(why error) error {
	l.unresolved.Store(true)
	return fmt.Errorf("%w: %w", drivers.ErrUncertain, why)
}

// resolve saves an uncertain write, and publishes the resulting state.
func (l *Log) resolve(ctx context.Context) error {
	if err := l.lockWriter(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	if !l.unresolved.Load() {
		return nil
	}
	if err := l.saver.save(); err != nil {
		return err
	}
	if err := l.readState(l.writer.conn); err != nil {
		return err
	}
	l.unresolved.Store(false)
	l.wake.All()
	return nil
}
