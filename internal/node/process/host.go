package process

import (
	"context"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"time"

	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
)

// Host describes the program that a server runs in. server.Host explains the fields that it has too.
type Host struct {
	Logger         *slog.Logger
	OwnsProcess    bool
	AdvertiseBound bool
	SocketMode     fs.FileMode
	StopTimeout    time.Duration
	Version        string
	MinRevisions   int64
	NextStart      condition.Proof
	// Database is server.Host.Postgres.
	Database datastore.Tuning
	// Spellings is remedy.Site.Spellings. Optional.
	Spellings map[string]string
	// ShareConditions gets the list of conditions before each start, so that the caller can read it while the server waits. Optional.
	ShareConditions func(*condition.List)
	// OpenS3 takes the place of the registered client of s3://. Optional.
	OpenS3 destination.Opener
	// Attachments are the program's own features of the store. Optional.
	Attachments []store.Attachment
	// Connect takes the place of the driver for Postgres. Only the simulator sets it.
	Connect func(context.Context) (equals.Remote, error)
}

// notifySupervisor reports readiness to systemd, if systemd started the server.
func notifySupervisor(logger *slog.Logger) {
	if err := tellSupervisor("READY=1"); err != nil {
		logger.Warn("could not tell systemd that the server is ready", "error", err)
	}
}

// tellSupervisor sends a state in the format of sd_notify(3), if systemd started the server.
func tellSupervisor(state string) error {
	path := os.Getenv("NOTIFY_SOCKET")
	if path == "" {
		return nil
	}
	conn, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: path, Net: "unixgram"})
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = conn.Write([]byte(state))
	return err
}

// schema returns the place of the store in the database of --datastore.
func (h Host) schema(o *config.Options) datastore.Schema {
	return datastore.SchemaOf(o, h.Database, h.Logger)
}

// reaching returns d with the program's own client for S3, if it has one.
func (h Host) reaching(d destination.Destination) destination.Destination {
	access := d.Access()
	access.OpenS3 = h.OpenS3
	return d.With(access)
}

// connect opens the log of --datastore.
func (h Host) connect(ctx context.Context, o *config.Options) (equals.Remote, error) {
	if h.Connect != nil {
		return h.Connect(ctx)
	}
	log, err := h.schema(o).Open(ctx)
	if err != nil {
		return nil, err
	}
	return log, nil
}

// probe tests a new connection to the database of --datastore.
func (h Host) probe(ctx context.Context, o *config.Options) error {
	if h.Connect == nil {
		return h.schema(o).Probe(ctx)
	}
	log, err := h.Connect(ctx)
	if err != nil {
		return err
	}
	return log.Close()
}
