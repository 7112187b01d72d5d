package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/destination"
)

// The product keeps three kinds of files in directories. This file gives them one interface, for checks_directories.go.

// A directory has files with small numbers. Each process has its own.
type directory interface {
	put(ctx context.Context, file int, data []byte) error
	get(ctx context.Context, file int) ([]byte, error)
	// list returns the sizes of the files by number. A size is -1 if listings have none.
	list(ctx context.Context) (map[int]int64, error)
}

// A remover is a directory of backups. The witness removes nothing.
type remover interface {
	remove(ctx context.Context, file int) error
	// sweep removes what crashes have left.
	sweep(ctx context.Context) error
}

const filesPerDirectory = 6

var directoryKinds = map[string]func(path string) directory{
	"snapshots": func(path string) directory { return snapshotDirectory{destination.NewWriteDir(path)} },
	"objects":   func(path string) directory { return objectDirectory{destination.NewWriteDir(path)} },
	"witness":   func(path string) directory { return witnessDirectory{witness.NewDir(path)} },
}

// numbered turns a listing by name into one by number. A name of no file gets the number -1.
func numbered(sizes map[string]int64, nameOf func(file int) string) map[int]int64 {
	found := map[int]int64{}
	for file := range filesPerDirectory {
		if size, ok := sizes[nameOf(file)]; ok {
			found[file] = size
		}
	}
	if len(found) < len(sizes) {
		found[-1] = 0
	}
	return found
}

type snapshotDirectory struct{ *destination.Directory }

// Sweep is called for one cluster, so all snapshots are of that one.
const snapshotCluster = 7

func snapshotOf(file int) destination.Snapshot {
	return destination.Snapshot{Cluster: snapshotCluster, Time: time.Unix(1e9, 0), Revision: int64(file) + 1}
}

func snapshotName(file int) string { return snapshotOf(file).Name() }

func (d snapshotDirectory) put(ctx context.Context, file int, data []byte) error {
	return d.putFrom(ctx, file, len(data), bytes.NewReader(data))
}

func (d snapshotDirectory) putFrom(ctx context.Context, file, size int, source io.Reader) error {
	b := snapshotOf(file)
	b.Size = int64(size)
	return d.Put(ctx, b, source)
}

func (d snapshotDirectory) get(ctx context.Context, file int) ([]byte, error) {
	r, err := d.Open(ctx, snapshotName(file))
	if err != nil {
		return nil, err
	}
	defer r.Close()
	return io.ReadAll(r)
}

func (d snapshotDirectory) list(ctx context.Context) (map[int]int64, error) {
	all, err := d.List(ctx)
	sizes := map[string]int64{}
	for _, b := range all {
		sizes[b.Name()] = b.Size
	}
	return numbered(sizes, snapshotName), err
}

func (d snapshotDirectory) remove(ctx context.Context, file int) error {
	return d.Remove(ctx, snapshotName(file))
}

func (d snapshotDirectory) sweep(ctx context.Context) error {
	if _, err := d.List(ctx); err != nil { // it creates the directory
		return err
	}
	return d.Sweep(ctx, snapshotCluster)
}

type objectDirectory struct{ *destination.Directory }

func objectName(file int) string { return fmt.Sprintf("store/%d/%d/object-%d", file/4, file/2, file) }

func (d objectDirectory) put(ctx context.Context, file int, data []byte) error {
	return d.PutObject(ctx, objectName(file), data)
}

// get reads in two parts, of which the second asks for too much.
func (d objectDirectory) get(ctx context.Context, file int) ([]byte, error) {
	const first = 5
	head, err := d.ReadObject(ctx, objectName(file), 0, first)
	if err != nil {
		return nil, err
	}
	rest, err := d.ReadObject(ctx, objectName(file), first, 1<<20)
	return append(head, rest...), err
}

func (d objectDirectory) list(ctx context.Context) (map[int]int64, error) {
	sizes := map[string]int64{}
	err := destination.ListObjects(ctx, d, "store/", func(name string, size int64) { sizes[name] = size })
	return numbered(sizes, objectName), err
}

func (d objectDirectory) remove(ctx context.Context, file int) error {
	return d.RemoveObject(ctx, objectName(file))
}

func (d objectDirectory) sweep(ctx context.Context) error {
	_, err := d.list(ctx)
	return err
}

type witnessDirectory struct{ *witness.Place }

const recordsFolder = "witness-v1/cluster/"

func recordName(file int) string {
	return fmt.Sprint(strings.Repeat("ABC"[file/2:][:1], 26), "/", 1+file%2)
}

func (d witnessDirectory) put(ctx context.Context, file int, data []byte) error {
	if err := d.Make(ctx); err != nil {
		return errors.New(err.Error()) // it says nothing about the record
	}
	return d.Create(ctx, recordsFolder+recordName(file), data)
}

func (d witnessDirectory) get(ctx context.Context, file int) ([]byte, error) {
	return d.Read(ctx, recordsFolder+recordName(file))
}

func (d witnessDirectory) list(ctx context.Context) (map[int]int64, error) {
	names, err := d.List(ctx, recordsFolder)
	sizes := map[string]int64{}
	for _, name := range names {
		if !strings.HasPrefix(path.Base(name), ".") { // a listing may have drafts
			sizes[name] = -1
		}
	}
	return numbered(sizes, recordName), err
}

// unfinishedFiles returns the files below a path that a writer of backups has begun, and neither finished nor removed.
func unfinishedFiles(root string) (names []string) {
	_ = filepath.WalkDir(root, func(name string, _ fs.DirEntry, err error) error { // a missing root has none
		if strings.HasSuffix(name, ".part") {
			names = append(names, name)
		}
		return err
	})
	return names
}
