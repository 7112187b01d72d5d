package sqlite

import (
	"context"
	"fmt"
)

// The note of drivers.Relaxer is the schema version in the file's header. So it is in every copy, and older versions refuse the file.

// Reserved reports whether the database has the note.
func (l *Log) Reserved() bool { return l.reserved.Load() }

// Reserve makes the note, and saves the database.
func (l *Log) Reserve(ctx context.Context) error { return l.setVersion(ctx, reservedVersion) }

// Release removes the note, and saves the database.
func (l *Log) Release(ctx context.Context) error { return l.setVersion(ctx, schemaVersion) }

func (l *Log) setVersion(ctx context.Context, version int64) error {
	if err := l.lockWriter(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	err := l.transact(func(w *writer) error { return w.conn.exec(fmt.Sprintf("PRAGMA user_version=%d", version)) })
	if err != nil {
		return err
	}
	if err := l.saveLocked(never); err != nil {
		return err
	}
	l.reserved.Store(version == reservedVersion)
	return nil
}

// readVersion checks the schema, and notes whether the database is reserved.
func (l *Log) readVersion(c *conn) error {
	if err := checkSchema(c); err != nil {
		return err
	}
	version, err := c.getInt("PRAGMA user_version")
	l.reserved.Store(version == reservedVersion)
	return err
}
