//go:build !linux

package wal

func (f osFile) Datasync() error { return f.Sync() }

func (osFile) Allocate(int64) error { return nil }

func (osFile) Uncache() {}
