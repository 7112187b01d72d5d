package postgres

import (
	"context"

	"github.com/jackc/pgx/v5/pgconn"
)

// Probe opens and closes one connection, as Open would with the files as they are now. It ignores Options.Database. It accepts
// a database that has no free connection, because a server that restarts gives its own back. No error contains a password.
func Probe(ctx context.Context, opts Options) error {
	opts.Database = nil
	l := newLog(opts.withDefaults())
	config, err := l.opts.ConnConfig()
	if err != nil {
		return err
	}
	l.configure(config)
	c, err := pgconn.ConnectConfig(markConnecting(ctx), config)
	switch {
	case err == nil:
		_ = c.Close(ctx) // the login has worked
	case code(err) != codeTooManyConnections:
		return classify(err)
	}
	return nil
}

const codeTooManyConnections = "53300"
