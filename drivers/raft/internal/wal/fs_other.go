//go:build !linux

package wal

import "os"

func openDirect(string) *os.File { return nil }

func (f osFile) Datasync() error { return f.Sync() }

func (osFile) Allocate(int64) error { return nil }

func (osFile) Uncache() {}

func sameInode(*os.File, string) bool { return false }
