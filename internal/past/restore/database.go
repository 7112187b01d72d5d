package restore

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/datastore"
)

// ErrOvertaken means that a server created an empty log while the restore was running.
var ErrOvertaken = errors.New("a server began an empty store during the restore: stop all servers, drop the schema, and restore again")

func (s Destination) toDatabase(ctx context.Context, fill filler) (err error) {
	if s.Flags.InMemory() {
		return datastore.ErrInMemory
	}
	draft, err := postgres.NewDraft(ctx, s.postgres())
	switch {
	case errors.Is(err, postgres.ErrExists):
		return fmt.Errorf("%w: rename the old schema, or give another --datastore-name", err)
	case err != nil:
		return err
	}
	defer func() { err = errors.Join(err, draft.Discard()) }()
	if _, err = fill(func(readOnly bool) (closableLog, error) { return draft.Open(ctx, readOnly) }); err != nil {
		return err
	}
	if err = draft.Publish(ctx); errors.Is(err, postgres.ErrExists) {
		err = fmt.Errorf("%w: %w", err, ErrOvertaken)
	}
	return err
}

func (s Destination) postgres() postgres.Options {
	o := s.Postgres
	o.URL, o.Name, o.PasswordFile, o.Logger = s.Flags.Datastore, s.Flags.DatastoreName, s.Flags.DatastorePasswordFile, s.Logger
	return o
}
