// Package pgclient connects to Postgres with pgconn, the lower layer of pgx.
//
// Keelson must not import the upper layers (pgx, pgxpool, stdlib). Their type system adds megabytes of code that Keelson does not need.
package pgclient

import (
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// Parse parses a URL, or libpq's key=value pairs. It returns pgx's own parameters, such as pool_max_conns, in a separate map,
// because Postgres would refuse those parameters. The returned error may contain the password.
func Parse(source string) (_ *pgconn.Config, client map[string]string, err error) {
	config, err := pgconn.ParseConfig(source)
	if err != nil {
		return nil, nil, err
	}
	client = map[string]string{}
	for name, value := range config.RuntimeParams {
		if strings.HasPrefix(name, "pool_") || strings.HasSuffix(name, "_cache_capacity") || name == "default_query_exec_mode" {
			client[name] = value
			delete(config.RuntimeParams, name)
		}
	}
	return config, client, nil
}

// Quote quotes name as an SQL identifier.
func Quote(name string) string {
	return `"` + strings.NewReplacer(`"`, `""`, "\x00", "").Replace(name) + `"`
}
