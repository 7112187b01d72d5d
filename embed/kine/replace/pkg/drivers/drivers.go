// Package drivers forwards to Keelson's package embed/kine/drivers, which documents these names.
package drivers

import "github.com/keelson-io/keelson/embed/kine/drivers"

type (
	Config     = drivers.Config
	PeerConfig = drivers.PeerConfig
	S3Config   = drivers.S3Config
)
