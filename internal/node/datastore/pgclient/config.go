// Package pgclient configures pgx's connections to Postgres, and adds the parameters of libpq that pgx lacks.
package pgclient

import (
	"cmp"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Parse parses a URL, or libpq's key=value pairs. It returns the client's own parameters, such as pool_max_conns and keepalives, in a
// separate map, because Postgres would refuse those parameters. The returned error may contain the password, unless it is a ParamError.
func Parse(source string) (_ *pgconn.Config, client map[string]string, err error) {
	if source, err = addressesAsHosts(source); err != nil {
		return nil, nil, err
	}
	config, err := pgconn.ParseConfig(source)
	if err != nil {
		return nil, nil, err
	}
	routeValidation(config)
	p := takeParams(config)
	if err := p.apply(config); err != nil {
		return nil, nil, err
	}
	return config, p, nil
}

// placeholder overrides the PG* variables that could make a parse fail. It names a Unix socket, so that no TLS file is read.
const placeholder = `host=/ port=1 user=- password=- connect_timeout=0 target_session_attrs=any sslcertmode=allow
	min_protocol_version=3.0 max_protocol_version=3.0 channel_binding=prefer require_auth=''`

// PoolConfig returns pgxpool's defaults around a copy of config. pgx accepts only a configuration that its own parser has made, so
// PoolConfig parses a placeholder and replaces all of its connection settings. config must come from Parse(source).
func PoolConfig(source string, config *pgconn.Config) (*pgxpool.Config, error) {
	c, err := pgxpool.ParseConfig(placeholder)
	if err != nil {
		// No connection string can unset PGSERVICE. But the source may name another service, or the file that has it.
		for _, name := range []string{"pool_max_conn_lifetime", "pool_max_conn_lifetime_jitter", "pool_health_check_period"} {
			source = With(source, name, "1h") // pgxpool does not take days
		}
		if c, err = pgxpool.ParseConfig(With(source, "port", "5432")); err != nil {
			return nil, &ParamError{"PGSERVICE", cmp.Or(errors.Unwrap(err), err)}
		}
	}
	c.ConnConfig.Config = *config.Copy()
	return c, nil
}

// Quote quotes name as an SQL identifier.
func Quote(name string) string { return pgx.Identifier{name}.Sanitize() }
