package process

import (
	"errors"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/server/config"
)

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
func openTracer(o *config.Options, logger *slog.Logger) (Tracer, error) {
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
	logger.Info("distributed tracing setup enabled", "address", o.DistributedTracingAddress, "sampling_rate", o.DistributedTracingSamplingRate)
	return tracer, nil
}
