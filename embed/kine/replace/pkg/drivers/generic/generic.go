// Package generic forwards to Keelson's package embed/kine/drivers/generic, which documents these names.
package generic

import "github.com/keelson-io/keelson/embed/kine/drivers/generic"

type (
	ConnectionPoolConfig = generic.ConnectionPoolConfig
	Generic              = generic.Generic
)
