// Package endpoint forwards to Keelson's package embed/kine/endpoint, which documents these names.
package endpoint

import (
	"context"

	"github.com/keelson-io/keelson/embed/kine/endpoint"
)

const (
	KineSocket          = endpoint.KineSocket
	GracefulStopTimeout = endpoint.GracefulStopTimeout
)

type (
	Config     = endpoint.Config
	ETCDConfig = endpoint.ETCDConfig
)

func Listen(ctx context.Context, config Config) (ETCDConfig, error) {
	return endpoint.Listen(ctx, config)
}
