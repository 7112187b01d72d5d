// Package tracing lets an embedded server send traces to an OpenTelemetry collector. Import it for this effect alone:
//
//	import _ "github.com/keelson-io/keelson/embed/tracing"
//
// The flag --enable-distributed-tracing then works in package embed and in the packages under embed/kine. Each server
// has its own exporter. It sets none of OpenTelemetry's global variables.
//
// The package exists because the exporter makes a program larger.
package tracing

import (
	"log/slog"

	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/tracing"
)

func init() {
	server.OpenTracer = func(o config.Options, logger *slog.Logger) (server.Tracer, error) {
		t, err := tracing.Open(tracing.Options{
			Address: o.DistributedTracingAddress, Service: o.DistributedTracingServiceName, Instance: o.DistributedTracingInstanceID,
			PerMillion: o.DistributedTracingSamplingRate, Logger: logger,
		})
		if err != nil {
			return nil, err
		}
		return t, nil
	}
}
