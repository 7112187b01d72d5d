package resolve_test

import (
	"log/slog"

	"github.com/keelson-io/keelson/cmd/cli"
)

// The tests run many servers in this process. So gRPC gets its logger before any of them starts.
func init() { cli.LogGRPC(slog.New(slog.DiscardHandler)) }
