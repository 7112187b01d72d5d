// Command kube starts or stops a storage server and a kube-apiserver in the background. Their data, certificates, kubeconfig, logs
// and PID files are in .build/kube. The next start reuses the data unless that directory is removed.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/cluster"
	"github.com/keelson-io/keelson/test/kube/storage"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "kube:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, arguments []string) error {
	bin, err := launch.BinDir()
	if err != nil {
		return err
	}
	p := paths{bin: bin, dir: filepath.Join(filepath.Dir(bin), "kube")}
	if len(arguments) == 1 {
		switch arguments[0] {
		case "up":
			return p.up(ctx)
		case "down":
			return p.down(ctx)
		}
	}
	return fmt.Errorf("usage: kube up|down")
}

// paths holds the directories of the binaries and of the running cluster.
type paths struct{ bin, dir string }

func (p paths) up(ctx context.Context) error {
	if err := os.MkdirAll(p.dir, 0o755); err != nil {
		return err
	}
	unlock, err := p.lock()
	if err != nil {
		return err
	}
	defer unlock()
	running, err := p.running()
	if err != nil {
		return err
	}
	switch {
	case len(running) >= 2:
		fmt.Println("It is running already:")
		return p.explain(running)
	case len(running) == 1:
		return fmt.Errorf("%s (process %d) is left of an earlier start; `make kube-down` ends it", running[0].name, running[0].pid)
	}
	return p.start(ctx)
}

// start starts the storage server and kube-apiserver. If either fails, nothing is left running.
func (p paths) start(ctx context.Context) (err error) {
	server, err := storage.Start(ctx, launch.Options{Dir: p.dir, Child: child.Options{Detached: true}})
	if err != nil {
		return err
	}
	c, err := cluster.Start(ctx, cluster.Options{BinDir: p.bin, Dir: p.dir, StorageEndpoint: server.URL(), Detached: true})
	if err != nil {
		server.Kill()
		return err
	}
	started := []component{{name: server.Program(), pid: server.Pid()}}
	for name, pid := range c.PIDs() {
		started = append(started, component{name: name, pid: pid})
	}
	for _, s := range started {
		if err := p.writePID(s); err != nil {
			c.Stop()
			server.Kill()
			return err
		}
	}
	fmt.Printf("kube-apiserver runs on %s (%s).\n", server.Program(), server.URL())
	return p.explain(started)
}

// explain prints the running components, and how to use and stop them.
func (p paths) explain(running []component) error {
	for _, r := range running {
		fmt.Printf("  %s: process %d, log %s\n", r.name, r.pid, filepath.Join(p.dir, r.name+".log"))
	}
	fmt.Printf("\nUse it:\n  KUBECONFIG=%s %s get namespaces\nEnd it:\n  make kube-down\n",
		filepath.Join(p.dir, "admin.kubeconfig"), filepath.Join(p.bin, "kubectl"))
	return nil
}

// down stops kube-apiserver and then the storage server.
func (p paths) down(ctx context.Context) error {
	if _, err := os.Stat(p.dir); os.IsNotExist(err) {
		fmt.Println("Nothing is running.")
		return nil
	}
	unlock, err := p.lock()
	if err != nil {
		return err
	}
	defer unlock()
	running, err := p.running()
	if err != nil {
		return err
	}
	if len(running) == 0 {
		fmt.Println("Nothing is running.")
	}
	for _, r := range running {
		if err := p.end(ctx, r); err != nil {
			return err
		}
		fmt.Printf("%s (process %d) has ended.\n", r.name, r.pid)
	}
	return nil
}
