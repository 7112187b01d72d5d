// Command kube-bench measures a storage server under a Kubernetes control plane, and prints the figures as JSON for test/bench.
//
// kube-bench creates the nodes and pods that -nodes and -pods ask for, and waits until all pods run. With -idle it then measures
// the idle server. Without -idle it reports the cost of creating the pods, and the time to restart after a kill.
// With -backup it reports only how much continuous backup has uploaded meanwhile.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/cluster"
	"github.com/keelson-io/keelson/test/kube/process"
	"github.com/keelson-io/keelson/test/kube/storage"
)

type options struct {
	bin     string // the directory of the Kubernetes binaries
	server  string // the storage server's program
	dir     string // an empty directory
	nodes   int
	pods    int
	settle  time.Duration // the pause before the measurement
	idle    time.Duration // how long to measure the idle server; 0: measure the creation of the pods
	compact time.Duration // compaction interval; 0: kube-apiserver's default
	backup  time.Duration // the interval of continuous backup; 0: none
}

// figures are the results by name. test/bench adds the name of the workload as a prefix.
type figures map[string]float64

func main() {
	var o options
	flag.StringVar(&o.bin, "bin", "", "the `directory` of the components; .build/bin if not given")
	flag.StringVar(&o.server, "server", "", "the storage server's `program`")
	flag.StringVar(&o.dir, "dir", "", "an empty `directory` for data and logs")
	flag.IntVar(&o.nodes, "nodes", 0, "the number of nodes")
	flag.IntVar(&o.pods, "pods", 0, "the number of pods")
	flag.DurationVar(&o.settle, "settle", 30*time.Second, "the pause before the measurement")
	flag.DurationVar(&o.idle, "idle", 0, "how long the control plane is measured at rest; 0 measures the creation of the pods")
	flag.DurationVar(&o.compact, "compact", 0, "the time between two compactions; 0 is kube-apiserver's default")
	flag.DurationVar(&o.backup, "backup", 0, "turn continuous backup on with this interval, and measure only its uploads")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "kube-bench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) error {
	if o.server == "" || o.dir == "" || flag.NArg() != 0 {
		return fmt.Errorf("give -server and -dir, and no other arguments")
	}
	if o.bin == "" {
		var err error
		if o.bin, err = launch.BinDir(); err != nil {
			return err
		}
	}
	server, err := storage.Start(ctx, launch.Options{Binary: o.server, Dir: o.dir, Flags: o.backupFlags()})
	if err != nil {
		return err
	}
	defer server.Kill()
	c, err := cluster.Start(ctx, cluster.Options{BinDir: o.bin, Dir: o.dir, StorageEndpoint: server.URL(), Rate: rate, CompactionInterval: o.compact})
	if err != nil {
		return err
	}
	defer c.Stop()
	if err := c.StartControllers(); err != nil {
		return err
	}
	found, err := measure(ctx, o, c, server)
	if err != nil {
		return fmt.Errorf("%w\n%s%s", err, c.Tails(20), server.LogTail())
	}
	return json.NewEncoder(os.Stdout).Encode(found)
}

// measure creates the nodes and pods, lets the control plane settle, and returns the figures.
func measure(ctx context.Context, o options, c *cluster.Cluster, server *launch.Server) (figures, error) {
	if o.nodes > 0 {
		if err := fill(ctx, c, o.nodes, o.pods); err != nil {
			return nil, err
		}
	}
	if err := sleep(ctx, o.settle); err != nil {
		return nil, err
	}
	if o.backup > 0 {
		return shipped(ctx, c, server)
	}
	if o.idle > 0 {
		return idle(ctx, o.idle, server)
	}
	return busy(ctx, server)
}

// idle measures the server's resource usage during d.
func idle(ctx context.Context, d time.Duration, server *launch.Server) (figures, error) {
	before, err := process.Used(server.Pid())
	if err != nil {
		return nil, err
	}
	if err := sleep(ctx, d); err != nil {
		return nil, err
	}
	after, err := process.Used(server.Pid())
	if err != nil {
		return nil, err
	}
	memory, err := process.ResidentBytes(server.Pid())
	if err != nil {
		return nil, err
	}
	anonymous, err := process.AnonymousBytes(server.Pid())
	return figures{
		"written":   float64(after.Written - before.Written),
		"cpu":       (after.CPU - before.CPU).Seconds(),
		"memory":    float64(memory),
		"anonymous": float64(anonymous),
	}, err
}

// busy returns the figures for a server that has just handled the creation of the pods. It reads the resources that the server has used
// so far. Then it kills the server and measures how long the restart takes.
func busy(ctx context.Context, server *launch.Server) (figures, error) {
	used, err := process.Used(server.Pid())
	if err != nil {
		return nil, err
	}
	memory, err := process.ResidentBytes(server.Pid())
	if err != nil {
		return nil, err
	}
	anonymous, err := process.AnonymousBytes(server.Pid())
	if err != nil {
		return nil, err
	}
	server.Kill()
	size, err := diskUsage(server.DataDir)
	if err != nil {
		return nil, err
	}
	gap, err := firstWrite(ctx, server)
	return figures{
		"memory":    float64(memory),
		"anonymous": float64(anonymous),
		"cpu":       used.CPU.Seconds(),
		"written":   float64(used.Written),
		"size":      float64(size),
		"restart":   gap.Seconds(),
	}, err
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// diskUsage returns how much room a directory's files take on the disk.
func diskUsage(dir string) (int64, error) {
	const block = 512 // the unit of st_blocks
	var sum int64
	err := filepath.WalkDir(dir, func(_ string, entry os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		if stat, ok := info.Sys().(*syscall.Stat_t); ok {
			sum += stat.Blocks * block
		}
		return nil
	})
	return sum, err
}
