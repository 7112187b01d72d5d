package main

import (
	"context"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/test/child"
	"github.com/keelson-io/keelson/test/kube/process"
	"github.com/keelson-io/keelson/test/kube/storage"
	"github.com/keelson-io/keelson/test/ports"
)

// server is a running storage server: etcd, Keelson or kine.
type server interface {
	Endpoint() string
	Done() <-chan struct{}
	Stop() error
	Kill()
	Tail(lines int) string
}

// startServer starts the storage server with its data under dir.
func startServer(ctx context.Context, o options, dir string) (server, error) {
	if o.kine {
		return startKine(ctx, o, dir)
	}
	return storage.Start(ctx, storage.Options{Binary: o.server, Dir: dir, LogDir: o.dir, Flags: o.flags})
}

type kine struct {
	process *child.Process
	address string
}

// startKine leaves kine's storage at its default, which is SQLite under the working directory.
func startKine(ctx context.Context, o options, dir string) (*kine, error) {
	program, err := filepath.Abs(o.server)
	if err != nil {
		return nil, err
	}
	port, err := ports.Free()
	if err != nil {
		return nil, err
	}
	k := &kine{address: ports.At(port)}
	cmd := exec.Command(program, append([]string{"--listen-address=tcp://" + k.address, "--metrics-bind-address=0"}, o.flags...)...)
	cmd.Dir = dir
	if k.process, err = child.Start(cmd, child.Options{Log: filepath.Join(o.dir, "kine.log"), OwnGroup: true}); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err := k.process.AwaitLog(ctx, "Kine available at"); err != nil {
		k.Kill()
		return nil, err
	}
	return k, nil
}

func (k *kine) Endpoint() string      { return "http://" + k.address }
func (k *kine) Done() <-chan struct{} { return k.process.Exited() }
func (k *kine) Kill()                 { k.process.Kill() }
func (k *kine) Tail(lines int) string { return process.Tail(k.process.LogFile(), lines) }

func (k *kine) Stop() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	return k.process.Stop(ctx)
}
