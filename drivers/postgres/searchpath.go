package postgres

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// SearchPathCheck says where Open and NewDraft look for a search path.
//
// Other programs keep their data apart by search_path, but only Options.Name selects a log. So two users with the default name and
// different search paths would share a log without knowing. If there is a search path, a log with the default name is not created. An
// existing log opens with a warning.
type SearchPathCheck int

const (
	// CheckURL looks at the URL, the service file and PGOPTIONS.
	CheckURL SearchPathCheck = iota
	// CheckRole also looks at the settings of the role.
	CheckRole
	// CheckNothing is for callers that have derived Options.Name from the search path.
	CheckNothing
)

const defaultName = "keelson"

// rolePathSQL returns the search path that ALTER ROLE has set, or "". A setting for this database comes first.
const rolePathSQL = `SELECT coalesce((SELECT substr(setting, 13) FROM pg_db_role_setting s, unnest(s.setconfig) setting
WHERE setting LIKE 'search_path=%' AND s.setrole = (SELECT oid FROM pg_roles WHERE rolname = session_user)
AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) ORDER BY s.setdatabase DESC LIMIT 1), '')`

// checkSearchPath returns an error if a search path keeps the log from being created. If the log exists, it only logs a warning.
func (l *Log) checkSearchPath(ctx context.Context, c *pgconn.PgConn, version int) error {
	if l.opts.SearchPath == CheckNothing || l.opts.Name != defaultName {
		return nil
	}
	path := pgclient.SearchPath(l.connConfig())
	if path == "" && l.opts.SearchPath == CheckRole {
		row, err := queryRow(ctx, c, rolePathSQL)
		if err != nil {
			return err
		}
		path = row[0]
	}
	switch {
	case !separates(path):
	case version == 0:
		return fmt.Errorf("%w: search_path (%s) does not select a store, so all search paths would share one: give each store its own --datastore-name, or remove search_path", errRefused, path)
	default:
		l.logger.Warn("search_path does not select a store: all servers on this database share the keys in this schema, unless they have another --datastore-name",
			"search_path", path, "schema", l.opts.Name)
	}
	return nil
}

// separates reports whether a search path seems meant to keep data apart. That is not so if it leads to public, as the default path
// does, or to the log's own schema.
func separates(path string) bool {
	for schema := range strings.SplitSeq(path, ",") {
		switch strings.ToLower(strings.Trim(schema, `" `)) {
		case "$user":
		case "", "public", defaultName:
			return false
		default:
			return true
		}
	}
	return true
}
