// Package etcd34 has data directories that a real etcd 3.4 wrote. etcd34.sh makes them, and shows the requests behind each name.
package etcd34

import (
	"archive/zip"
	"bytes"
	_ "embed" // for the archive
	"io/fs"
	"os"
	"testing"
)

//go:embed etcd34.zip
var archive []byte

// Dir returns a new copy of the named data directory.
func Dir(t testing.TB, name string) string {
	t.Helper()
	all, err := zip.NewReader(bytes.NewReader(archive), int64(len(archive)))
	if err != nil {
		t.Fatal(err)
	}
	files, err := fs.Sub(all, name)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := os.CopyFS(dir, files); err != nil {
		t.Fatal(err)
	}
	return dir
}
