// Package generic replaces kine's package of the same name. It has only the types that endpoint.Config and sqlite.NewVariant need.
package generic

import (
	"database/sql"
	"time"
)

// Generic is a database that has the table kine.
type Generic struct{ DB *sql.DB }

// ConnectionPoolConfig limits the connections to Postgres. Zero or less selects Keelson's default.
type ConnectionPoolConfig struct {
	// MaxIdle is how many unused connections stay open. Default: all.
	MaxIdle int
	// MaxOpen is how many connections may be open. Keelson needs at least 4. Default: 8.
	MaxOpen int
	// MaxLifetime is the age at which a connection is replaced. Default: 1 hour.
	MaxLifetime time.Duration
	// MaxIdleTime is how long an unused connection stays open. Default: 5 minutes.
	MaxIdleTime time.Duration
}
