//go:build !linux

package sqlite

// Uncache implements drivers.Uncacher. Only Linux is asked.
func (l *Log) Uncache() error { return nil }
