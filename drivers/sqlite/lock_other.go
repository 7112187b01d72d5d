//go:build !linux

package sqlite

import "os"

func yieldToSQLite(*os.File, int) error { return nil }
