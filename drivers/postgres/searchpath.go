package postgres

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

const defaultName = "keelson"

// rolePathSQL returns the role, and the search path that ALTER ROLE has set, or "". A setting for this database comes first.
const rolePathSQL = `SELECT session_user, coalesce((SELECT substr(setting, 13) FROM pg_db_role_setting s, unnest(s.setconfig) setting
WHERE setting LIKE 'search_path=%' AND s.setrole = (SELECT oid FROM pg_roles WHERE rolname = session_user)
AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) ORDER BY s.setdatabase DESC LIMIT 1), '')`

// checkSearchPath refuses the default name if the URL, the environment or the role has a search path that is meant to keep data apart.
// Other programs separate their data in that way, but only Options.Name selects a log. So two clusters would read each other's keys.
func (l *Log) checkSearchPath(ctx context.Context) error {
	if l.opts.AnySearchPath {
		return nil
	}
	return l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, rolePathSQL)
		if err != nil {
			return err
		}
		of, path := "the connection", pgclient.SearchPath(l.connConfig())
		if path == "" {
			of, path = "the role", row[1]
		}
		if !separates(path, row[0]) {
			return nil
		}
		return fmt.Errorf("%w: the search_path of %s (%s) does not select a store, so all search paths would share the schema keelson: "+
			"give each store its own --datastore-name, or remove search_path if that schema is this cluster's", errRefused, of, path)
	})
}

// separates reports whether a role's search path seems meant to keep data apart. That is not so if it leads to public, as the default
// path does, or to the log's own schema.
func separates(path, role string) (personal bool) {
	for schema := range strings.SplitSeq(path, ",") {
		switch strings.ToLower(strings.Trim(schema, `" `)) {
		case "$user":
			personal = role != defaultName
		case "pg_catalog", "pg_temp":
		case "", "public", defaultName:
			return false
		default:
			return true
		}
	}
	return personal
}
