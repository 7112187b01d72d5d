package livecopy

import (
	"bytes"
	"errors"
	"io/fs"
	"maps"
	"os"
	"testing/fstest"
)

const maxReadings = 1000

// CopyFS is like os.CopyFS, but reads the files until two readings in a row agree. So the copy is what a kill would leave.
// It leaves out sockets and links.
func CopyFS(to string, from fs.FS) error {
	var before fstest.MapFS
	var err error
	for range maxReadings {
		var now fstest.MapFS
		now, err = read(from)
		if err == nil && maps.EqualFunc(before, now, func(a, b *fstest.MapFile) bool { return bytes.Equal(a.Data, b.Data) }) {
			return os.CopyFS(to, now)
		}
		before = now
	}
	return errors.Join(errors.New("the directory does not come to rest"), err)
}

func read(dir fs.FS) (fstest.MapFS, error) {
	files := fstest.MapFS{}
	err := fs.WalkDir(dir, ".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
		case entry.IsDir():
			files[path] = &fstest.MapFile{Mode: fs.ModeDir}
		case entry.Type().IsRegular():
			files[path] = new(fstest.MapFile)
			files[path].Data, err = fs.ReadFile(dir, path)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return files, nil
}
