package sqlite

import (
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
)

// applicationID identifies a Keelson database in the file header. It spells "Keel".
const applicationID = 0x4b65656c

// migrations[n] upgrades user_version n to n+1. A released migration must not change.
//
// The table "log" has one row per entry. The position is the rowid, so there is no separate index. The column "value" comes last, so
// a scan without values skips that column's overflow pages. The column "batch" has the row's checksums, and in a batch's last row
// also the closing. A new column would lie behind the value, so the checksums share this one:
//
//	checksums (8 bytes, big-endian; since schema 3) | ID (16) | Unix milliseconds (8) | server (8) | optional Mark (24; since schema 2)
//
// So the last row identifies the end of the log, and a commit does not have to write an extra page to record the end.
//
// The table "head" has one row, which appends do not update (see head.go). Its column "changes" is unused since schema 3. The table
// "ledger" lists the rows up to the scrub mark.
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
	// takeStock fills the new columns and the new table.
	`ALTER TABLE head ADD COLUMN unchecked INTEGER NOT NULL DEFAULT 0;
ALTER TABLE head ADD COLUMN reached INTEGER NOT NULL DEFAULT 0;
ALTER TABLE head ADD COLUMN digest INTEGER NOT NULL DEFAULT 0;
ALTER TABLE head ADD COLUMN sum INTEGER NOT NULL DEFAULT 0;
CREATE TABLE ledger (
	page INTEGER PRIMARY KEY,
	runs BLOB NOT NULL
) STRICT`,
}

// schemaVersion is the schema that this code writes. checkedVersion is the first one with checksums. reservedVersion is schema 3
// with the note of reserve.go.
const (
	schemaVersion   = int64(len(migrations))
	checkedVersion  = 3
	reservedVersion = 4
)

// nextVersions are the numbers for later schemas. No single flipped bit makes one of them from 3 or 4.
var nextVersions = []uint32{8, 9, 10}

// migrate upgrades a database to schemaVersion, in one transaction. The database must be empty, or must have passed checkSchema.
func migrate(c *conn) error {
	version, err := c.getInt("PRAGMA user_version")
	if err != nil || version >= schemaVersion {
		return err
	}
	if err := c.exec("BEGIN IMMEDIATE"); err != nil {
		return err
	}
	for ; version < schemaVersion && err == nil; version++ {
		if err = c.exec(migrations[version]); err == nil && version+1 == checkedVersion {
			err = takeStock(c)
		}
	}
	if err != nil {
		return errors.Join(fmt.Errorf("migration to schema %d: %w", schemaVersion, err), c.rollback())
	}
	if err := c.exec(fmt.Sprintf("PRAGMA application_id=%d; PRAGMA user_version=%d", applicationID, schemaVersion)); err != nil {
		return err
	}
	return c.exec("COMMIT")
}

// checkSchema refuses a database that this code cannot read.
func checkSchema(c *conn) error {
	version, err := c.getInt("PRAGMA user_version")
	if err != nil {
		return err
	}
	ledgers, err := c.getInt("SELECT count(*) FROM sqlite_master WHERE name = 'ledger'")
	switch {
	case err != nil:
		return err
	case version > reservedVersion:
		return fmt.Errorf("%w: %d, but this Keelson knows only %d: use the Keelson version that wrote it, or a newer one. If there is none, the header is damaged: %s",
			drivers.ErrNewer, version, reservedVersion, repairStore)
	case version < 1, version < checkedVersion && ledgers > 0: // a flipped bit must not turn the checks off
		return fmt.Errorf("%w: its header has the schema version %d", drivers.ErrCorrupt, version)
	}
	return nil
}
