// Command flash-bench measures how a storage server treats its disk under an idle Kubernetes control plane. It prints the figures as
// JSON for test/bench, and needs root. Arguments after "--" go to the server.
//
// It counts the writes at the device, and the server's CPU time and wake-ups, for the time of -idle.
// Then it stalls the device, and reports which programs still run.
// Last, it counts the writes of a clean stop. Only the server's data is on the device, and no log.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math"
	"os"
	"os/signal"
	"syscall"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/device"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/cluster"
	"github.com/keelson-io/keelson/test/kube/process"
)

const (
	startTimeout = 3 * time.Minute
	// afterStall gives a component that has lost its lease the time to exit.
	afterStall = 10 * time.Second
)

type options struct {
	server string   // the storage server's program
	flags  []string // added to the server's command line
	kine   bool     // the server takes kine's flags instead of etcd's
	dir    string   // an empty directory
	settle time.Duration
	idle   time.Duration
	stall  time.Duration
}

// figures are the results by name. test/bench adds the name of the workload as a prefix.
type figures map[string]float64

func main() {
	var o options
	flag.StringVar(&o.server, "server", "", "the storage server's `program`")
	flag.BoolVar(&o.kine, "kine", false, "the server takes kine's flags instead of etcd's; -server must then be an absolute path")
	flag.StringVar(&o.dir, "dir", "", "an empty `directory` for the device and the logs")
	flag.DurationVar(&o.settle, "settle", 90*time.Second, "the pause before the measurement")
	flag.DurationVar(&o.idle, "idle", 12*time.Minute, "how long the writes are counted")
	flag.DurationVar(&o.stall, "stall", 30*time.Second, "how long the device stalls")
	flag.Parse()
	o.flags = flag.Args()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "flash-bench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) (err error) {
	if o.server == "" || o.dir == "" || o.idle <= 0 {
		return errors.New("give -server, -dir, and an -idle above 0")
	}
	bin, err := launch.BinDir()
	if err != nil {
		return err
	}
	b := &bench{options: o, figures: figures{}}
	if b.disk, err = device.New(o.dir); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.disk.Close()) }()
	if b.server, err = startServer(ctx, o, b.disk.Dir()); err != nil {
		return err
	}
	defer b.server.Kill()
	b.cluster, err = cluster.Start(ctx, cluster.Options{BinDir: bin, Dir: o.dir, StorageEndpoint: b.server.URL(), NoKwok: true})
	if err != nil {
		return err
	}
	defer b.cluster.Stop()
	for _, step := range []func(context.Context) error{b.startControllers, b.measureIdle, b.measureStall, b.measureStop} {
		if err := step(ctx); err != nil {
			return fmt.Errorf("%w\n%s%s", err, b.cluster.Tails(20), b.server.LogTail())
		}
	}
	return json.NewEncoder(os.Stdout).Encode(b.figures)
}

// bench is a control plane whose storage server has its data on disk.
type bench struct {
	options options
	disk    *device.Device
	server  *launch.Server
	cluster *cluster.Cluster
	figures figures
}

// startControllers returns when the controllers lead, work and have settled.
func (b *bench) startControllers(ctx context.Context) error {
	if err := b.cluster.StartControllers(); err != nil {
		return err
	}
	config, err := b.cluster.Config()
	if err != nil {
		return err
	}
	client, err := kubernetes.NewForConfig(config)
	if err != nil {
		return err
	}
	starting, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	err = await.Poll(starting, "the controllers", func(ctx context.Context) error {
		if _, err := cluster.Leaders(ctx, client); err != nil {
			return err
		}
		_, err := client.CoreV1().ServiceAccounts(metav1.NamespaceDefault).Get(ctx, "default", metav1.GetOptions{})
		return err
	})
	if err != nil {
		return err
	}
	return sleep(ctx, b.options.settle)
}

func (b *bench) measureIdle(ctx context.Context) error {
	cpuBefore, wakeUpsBefore, err := b.serverUsage()
	if err != nil {
		return err
	}
	writes, err := b.disk.Count(func() error { return sleep(ctx, b.options.idle) })
	if err != nil {
		return err
	}
	cpu, wakeUps, err := b.serverUsage()
	if err != nil {
		return err
	}
	b.figures["cpu"] = (cpu - cpuBefore).Seconds() / b.options.idle.Seconds()
	b.figures["wake-ups"] = math.Round(float64(wakeUps-wakeUpsBefore) / b.options.idle.Seconds())
	if err := b.cluster.Exited(); err != nil {
		return fmt.Errorf("before the stall: %w", err)
	}
	days := b.options.idle.Hours() / 24
	b.figures["bytes"] = float64(writes.Bytes) / days
	b.figures["flushes"] = math.Round(float64(writes.Flushes) / days)
	return nil
}

func (b *bench) serverUsage() (cpu time.Duration, wakeUps int64, _ error) {
	used, err := process.Used(b.server.Pid())
	if err == nil {
		wakeUps, err = process.WakeUps(b.server.Pid())
	}
	return used.CPU, wakeUps, err
}

func (b *bench) measureStall(ctx context.Context) error {
	if err := b.disk.Stall(); err != nil {
		return err
	}
	if err := errors.Join(sleep(ctx, b.options.stall), b.disk.Resume(), sleep(ctx, afterStall)); err != nil {
		return err
	}
	for name, running := range b.cluster.Running() {
		b.figures[name] = 0
		if running {
			b.figures[name] = 1
		}
	}
	select {
	case <-b.server.Exited():
		return errors.New("the storage server has exited in the stall")
	default:
		return nil
	}
}

// measureStop syncs before and after the stop, so that it counts all writes of the stop and no others.
func (b *bench) measureStop(context.Context) error {
	b.cluster.Stop()
	if err := b.disk.Sync(); err != nil {
		return err
	}
	writes, err := b.disk.Count(func() error { return errors.Join(b.server.Stop(), b.disk.Sync()) })
	b.figures["stop-bytes"] = float64(writes.Bytes)
	b.figures["stop-flushes"] = float64(writes.Flushes)
	return err
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
