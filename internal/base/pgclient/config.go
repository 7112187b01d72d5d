// Package pgclient connects to Postgres with pgconn, the lower layer of pgx.
//
// Keelson must not import the upper layers (pgx, pgxpool, stdlib). Their type system adds megabytes of code that Keelson does not need.
package pgclient

import (
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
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
	p := takeParams(config)
	if err := p.apply(config); err != nil {
		return nil, nil, err
	}
	return config, p, nil
}

// Quote quotes name as an SQL identifier.
func Quote(name string) string {
	return `"` + strings.NewReplacer(`"`, `""`, "\x00", "").Replace(name) + `"`
}
