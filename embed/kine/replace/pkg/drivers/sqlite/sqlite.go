// Package sqlite forwards to Keelson's package embed/kine/drivers/sqlite, which documents these names.
package sqlite

import "github.com/keelson-io/keelson/embed/kine/drivers/sqlite"

var (
	DefaultParams = sqlite.DefaultParams
	NewVariant    = sqlite.NewVariant
)
