package restore

import (
	"context"
	"errors"
	"log/slog"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/server/config"
)

// Database restores f to a new log in Postgres. The log's schema gets its final name only when the log is complete and verified.
// An existing log is never touched. No members are restored: the servers that start on the log create a new cluster.
//
// A kill may leave a schema with the suffix ".restoring". The next call removes that schema.
func Database(ctx context.Context, f *etcdfile.File, opts *config.Options, o Options, logger *slog.Logger) (summary Summary, err error) {
	if opts.InMemory() {
		return Summary{}, datastore.ErrInMemory
	}
	o.Members = nil
	draft, err := postgres.NewDraft(ctx, postgres.Options{
		URL: opts.Datastore, Name: opts.DatastoreName, PasswordFile: opts.DatastorePasswordFile, Logger: logger,
	})
	if err != nil {
		return Summary{}, err
	}
	defer func() { err = errors.Join(err, draft.Discard()) }()
	open := func(readOnly bool) (closableLog, error) { return draft.Open(ctx, readOnly) }
	if _, summary, err = writeAndProve(ctx, open, f, o); err != nil {
		return Summary{}, err
	}
	return summary, draft.Publish(ctx)
}
