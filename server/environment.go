package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"time"

	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/store"
)

// Environment describes the program that a server runs in. It has the settings that have no flag. Only Logger is required.
type Environment struct {
	Logger *slog.Logger
	// OwnsProcess lets the server tune the garbage collector, return memory to the system, report the metrics of the process,
	// and talk to systemd.
	OwnsProcess bool
	// AdvertiseBound makes the server advertise the addresses that its client sockets are bound to. So a listen URL may have port 0.
	AdvertiseBound bool
	// SocketMode is the file mode of the Unix sockets for clients. By default, the umask determines the mode.
	SocketMode fs.FileMode
	// StopTimeout is how long open requests may delay a stop. Default: the timeout of a request.
	StopTimeout time.Duration
	// Version is the version of etcd that Status reports. Default: config.EtcdVersion.
	Version string
	// MinRevisions is the minimum number of revisions that an automatic compaction keeps.
	MinRevisions int64
	// Database configures the connections to Postgres.
	Database datastore.Tuning
	// Spellings is remedy.Site.Spellings. Optional.
	Spellings map[string]string
	// ShareConditions gets the list of conditions before each start, so that the caller can read it while the server waits. Optional.
	ShareConditions func(*condition.List)
	// Attachments are the program's own features of the store. Optional.
	Attachments []store.Attachment
	// Connect takes the place of the driver for Postgres. Only the simulator sets it.
	Connect func(context.Context) (equals.Remote, error)
}

// schema returns the place of the store in the database of --datastore.
func (e Environment) schema(o *config.Options) datastore.Schema {
	return datastore.SchemaOf(o, e.Database, e.Logger)
}

// connect opens the log of --datastore.
func (e Environment) connect(ctx context.Context, o *config.Options) (equals.Remote, error) {
	if e.Connect != nil {
		return e.Connect(ctx)
	}
	log, err := e.schema(o).Open(ctx)
	if err != nil {
		return nil, err
	}
	return log, nil
}

// probe tests a new connection to the database of --datastore.
func (e Environment) probe(ctx context.Context, o *config.Options) error {
	if e.Connect == nil {
		return e.schema(o).Probe(ctx)
	}
	log, err := e.Connect(ctx)
	if err != nil {
		return err
	}
	return log.Close()
}

// Tracer is a store.Tracer that sends its spans until it is closed.
type Tracer interface {
	store.Tracer
	Close()
}

// OpenTracer is nil, unless the program imports package embed/tracing, which sets it before main runs.
var OpenTracer func(config.Options, *slog.Logger) (Tracer, error)

// CheckTracing returns an error if the options ask for tracing, and the program has no exporter.
func CheckTracing(o *config.Options) error {
	if o.EnableDistributedTracing && OpenTracer == nil {
		return errors.New("this binary cannot send traces: remove --enable-distributed-tracing, " +
			`or build it with import _ "github.com/keelson-io/keelson/embed/tracing"`)
	}
	return nil
}

// openTracer returns nil if tracing is off.
func (s *setup) openTracer() (store.Tracer, error) {
	o, logger := &s.opts, s.logger
	if !o.EnableDistributedTracing {
		if o.DistributedTracingSamplingRate != 0 || o.DistributedTracingAddress != config.Default().DistributedTracingAddress {
			logger.Warn("tracing is off: the --distributed-tracing-… flags need --enable-distributed-tracing")
		}
		return nil, nil
	}
	if err := CheckTracing(o); err != nil {
		return nil, err
	}
	tracer, err := OpenTracer(*o, logger)
	if err != nil {
		return nil, fmt.Errorf("--distributed-tracing-address: %w", err)
	}
	s.atClose(infallible(tracer.Close))
	logger.Info("distributed tracing setup enabled", "address", o.DistributedTracingAddress, "sampling_rate", o.DistributedTracingSamplingRate)
	return tracer, nil
}
