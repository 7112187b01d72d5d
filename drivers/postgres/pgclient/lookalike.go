package pgclient

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// lookAlikes speak the protocol of Postgres, but have their own storage, locks or planner. The driver's rules rest on those of Postgres.
// Each mark is a part of the result of version().
var lookAlikes = []struct{ mark, name string }{
	{"-YB-", "YugabyteDB"},
	{"CockroachDB", "CockroachDB"},
	{"Cloudberry", "Cloudberry"},
	{"Greenplum", "Greenplum"},
	{"Redshift", "Amazon Redshift"},
	{"openGauss", "openGauss"},
	{"CrateDB", "CrateDB"},
	{"Materialize", "Materialize"},
	{"RisingWave", "RisingWave"},
	{"QuestDB", "QuestDB"},
}

// ErrLookAlike says that the server only speaks the protocol of Postgres.
var ErrLookAlike = errors.New("only PostgreSQL itself can hold a store: see docs/set-up/postgres.md")

// RefuseLookAlike asks a server for its name. Call it before any other statement, which a look-alike might not understand.
func RefuseLookAlike(ctx context.Context, c *pgconn.PgConn) error {
	results, err := c.Exec(ctx, Route("SELECT pg_catalog.version()")).ReadAll()
	if err != nil || len(results) != 1 || len(results[0].Rows) != 1 || len(results[0].Rows[0]) != 1 {
		return err
	}
	for _, other := range lookAlikes {
		if strings.Contains(string(results[0].Rows[0][0]), other.mark) {
			return fmt.Errorf("the database server is %s, but %w", other.name, ErrLookAlike)
		}
	}
	return nil
}
