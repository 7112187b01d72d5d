package restore

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/node/datastore"
)

// ErrOvertaken means that a server created an empty log while the restore was running.
var ErrOvertaken = errors.New("a server began an empty store during the restore: stop all servers, drop the schema, and restore again")

func (s Target) toDatabase(ctx context.Context, fill filler) (err error) {
	if s.Flags.InMemory() {
		return datastore.ErrInMemory
	}
	draft, err := s.Schema().NewDraft(ctx)
	switch {
	case errors.Is(err, datastore.ErrExists):
		return fmt.Errorf("%w: rename the old schema, or give another --datastore-name", err)
	case err != nil:
		return err
	}
	defer func() { err = errors.Join(err, draft.Discard()) }()
	if _, err = fill(func(readOnly bool) (closableLog, error) { return draft.Open(ctx, readOnly) }); err != nil {
		return err
	}
	if err = draft.Publish(ctx); errors.Is(err, datastore.ErrExists) {
		err = fmt.Errorf("%w: %w", err, ErrOvertaken)
	}
	return err
}

// Schema returns the destination in a database. Flags.Datastore must be set.
func (s Target) Schema() datastore.Schema {
	return datastore.SchemaOf(s.Flags, s.Database, s.Logger)
}
