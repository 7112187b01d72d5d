package pki

import (
	"path/filepath"

	"github.com/keelson-io/keelson/internal/node/datadir"
)

// A server begins an empty store only while its directory has this note. The note is a permission, and not a record of a store.
// So a machine that has joined, and a directory of an earlier release, are protected without ever having written anything.
const (
	beginFile = "may-begin-v1"
	beginText = "keelson init has allowed this server to begin an empty store. The server removes this file once it has a store.\n"
)

// AllowBeginning lets the server of a directory begin one empty store.
func AllowBeginning(dir string) error {
	return datadir.WriteFile(filepath.Join(dir, beginFile), []byte(beginText))
}

// MayBegin reports whether the server of a directory may begin an empty store.
func MayBegin(dir string) (bool, error) { return datadir.Exists(filepath.Join(dir, beginFile)) }

// ForbidBeginning must be called when the server has a store, and before a client sees that store.
func ForbidBeginning(dir string) error {
	if may, err := MayBegin(dir); !may {
		return err
	}
	return datadir.Remove(filepath.Join(dir, beginFile))
}
