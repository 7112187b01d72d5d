package memory

import (
	"context"

	"github.com/keelson-io/keelson/drivers"
)

// Datastore is an in-memory log for a single server. It frees the memory of scrubbed entries at once.
type Datastore struct {
	drivers.Log // embedded as an interface, to hide the methods of drivers.Shared
	log         *Log
}

// NewDatastore returns an empty log.
func NewDatastore() *Datastore {
	s := NewDatabase()
	s.undoable = false
	log := s.Open()
	return &Datastore{log, log}
}

// Size implements drivers.Sizer. It estimates how much memory the entries use.
func (d *Datastore) Size(ctx context.Context) (total, inUse int64, err error) {
	s := d.log.db
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.bytes, s.bytes, d.log.usable(ctx)
}

// Defragment implements drivers.Defragmenter. It has no work to do, because Scrub frees memory at once.
func (d *Datastore) Defragment(ctx context.Context) error { return d.log.usable(ctx) }

// Announce works like drivers.Shared.Announce.
func (d *Datastore) Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	return d.log.Announce(ctx, self)
}

// Run waits until ctx ends. There is no background work.
func (d *Datastore) Run(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// Close makes all further calls fail.
func (d *Datastore) Close() error { return d.log.Close() }
