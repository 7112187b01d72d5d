//go:build !linux

package wal

import (
	"github.com/keelson-io/keelson/internal/base/disk"
)

func openDirect(string) *disk.File { return nil }

func keepAccessTime(*disk.File) {}

func sameInode(*disk.File, string) bool { return false }
