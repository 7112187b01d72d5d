package main

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// startServer starts the storage server with its data under dir. By default, kine keeps its SQLite file under the working directory.
func startServer(ctx context.Context, o options, dir string) (*launch.Server, error) {
	server := launch.Options{Binary: o.server, Dir: dir, Log: filepath.Join(o.dir, "server.log"), Flags: o.flags}
	if o.kine {
		server.Binary = filepath.Join(o.dir, "kine") // under this name, keelson stands in for kine
		if err := os.Symlink(o.server, server.Binary); err != nil {
			return nil, err
		}
		server.Syntax, server.WorkDir = launch.Kine, dir
		server.StartTimeout, server.StopTimeout = startTimeout, time.Minute
	}
	return storage.Start(ctx, server)
}
