package cli

import (
	"log/slog"
)

// The tests run many servers in this process. So gRPC gets its logger before any of them starts.
func init() { LogGRPC(slog.New(slog.DiscardHandler)) }
