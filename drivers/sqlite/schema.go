package sqlite

import (
	"fmt"

	"github.com/keelson-io/keelson/drivers"
)

// applicationID identifies a Keelson database in the file header. It spells "Keel".
const applicationID = 0x4b65656c

// migrations[n] upgrades user_version n to n+1. There are no downgrades, and a released migration must not change.
//
// The table "log" has one row per entry. The position is the rowid, so there is no separate index. The column "value" comes last, so
// a scan without values skips that column's overflow pages. Only a batch's last row sets the column "batch":
//
//	ID (16 bytes) | Unix milliseconds (8, big-endian) | server (8, big-endian) | optional Mark (24, since schema 2)
//
// So the last row identifies the end of the log, and a commit does not have to write an extra page to record the end.
//
// The table "head" has one row, which only scrubs update. Its column "changes" counts the scrubs. An older Keelson uses that count to
// find out whether a scrub with an unknown outcome took effect.
var migrations = [...]string{
	`CREATE TABLE log (
	position INTEGER PRIMARY KEY,
	kind INTEGER NOT NULL,
	batch BLOB,
	meta BLOB NOT NULL,
	value BLOB NOT NULL
) STRICT;
CREATE TABLE head (
	id INTEGER PRIMARY KEY CHECK (id = 1),
	scrubbed INTEGER NOT NULL,
	changes INTEGER NOT NULL
) STRICT;
INSERT INTO head (id, scrubbed, changes) VALUES (1, 0, 0)`,
	// Schema 2 changes no table. It only allows a Mark in the column "batch". That needs a new version, because an older Keelson
	// would report a Mark as corruption.
	``,
}

// schemaVersion is the schema that this code writes. readableVersion is the oldest schema that it can read without a migration.
const (
	schemaVersion   = int64(len(migrations))
	readableVersion = 1
)

// migrate upgrades a database to schemaVersion, in one transaction.
func migrate(c *conn) error {
	version, err := c.getInt("PRAGMA user_version")
	if err != nil {
		return err
	}
	switch {
	case version > schemaVersion:
		return fmt.Errorf("%w: %d, but this Keelson knows only %d: run the Keelson version that wrote it, or a newer one", drivers.ErrNewer, version, schemaVersion)
	case version == schemaVersion:
		return nil
	case version > 0:
		// Do not migrate a damaged database.
		if _, err := readEnd(c); err != nil {
			return err
		}
	}
	if err := c.exec("BEGIN IMMEDIATE"); err != nil {
		return err
	}
	for _, m := range migrations[version:] {
		if err := c.exec(m); err != nil {
			return fmt.Errorf("migration to schema %d: %w", schemaVersion, err)
		}
	}
	if err := c.exec(fmt.Sprintf("PRAGMA application_id=%d; PRAGMA user_version=%d", applicationID, schemaVersion)); err != nil {
		return err
	}
	return c.exec("COMMIT")
}

// checkSchema refuses a database that this code cannot read without a migration.
func checkSchema(c *conn) error {
	version, err := c.getInt("PRAGMA user_version")
	if err != nil {
		return err
	}
	switch {
	case version > schemaVersion:
		return fmt.Errorf("%w: %d, but this Keelson knows only %d: use the Keelson version that wrote it, or a newer one", drivers.ErrNewer, version, schemaVersion)
	case version < 1:
		return fmt.Errorf("%w: its header has the schema version %d", drivers.ErrCorrupt, version)
	case version < readableVersion:
		return fmt.Errorf("the log has schema %d, but this Keelson reads only %d and later: start the server once to migrate it", version, readableVersion)
	}
	return nil
}
