// Command apiserver-bench measures what the clients of kube-apiserver feel of its storage, and prints the figures as JSON for test/bench.
//
// The storage servers must run already, and must be empty. docs/reference/benchmarks.md describes the load.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/cluster"
	"github.com/keelson-io/keelson/test/kube/process"
)

type options struct {
	endpoints string
	pids      []int // the storage servers
	dir       string
	step      time.Duration // the length of each measurement
}

// figures are the results by name. test/bench adds the name of the workload as a prefix.
type figures map[string]float64

// bench is a kube-apiserver under measurement.
type bench struct {
	options
	cluster *cluster.Cluster
	client  kubernetes.Interface
	figures figures
}

func main() {
	var o options
	flag.StringVar(&o.endpoints, "endpoints", "", "the storage servers' client `URLs`, separated by commas")
	flag.Func("pids", "the storage servers' process `IDs`, separated by commas", func(list string) error {
		for text := range strings.SplitSeq(list, ",") {
			pid, err := strconv.Atoi(text)
			if err != nil {
				return err
			}
			o.pids = append(o.pids, pid)
		}
		return nil
	})
	flag.StringVar(&o.dir, "dir", "", "a `directory` for certificates and logs")
	flag.DurationVar(&o.step, "step", 10*time.Second, "the length of each measurement")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "apiserver-bench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) error {
	if o.endpoints == "" || len(o.pids) == 0 || o.dir == "" || flag.NArg() != 0 {
		return fmt.Errorf("give -endpoints, -pids and -dir, and no other arguments")
	}
	bin, err := launch.BinDir()
	if err != nil {
		return err
	}
	begin := time.Now()
	c, err := cluster.Start(ctx, cluster.Options{BinDir: bin, Dir: o.dir, StorageEndpoint: o.endpoints, NoKwok: true})
	if err != nil {
		return err
	}
	defer c.Kill()
	b := &bench{options: o, cluster: c, figures: figures{"start": time.Since(begin).Seconds()}}
	config, err := c.Config()
	if err != nil {
		return err
	}
	config.ContentType = runtime.ContentTypeProtobuf // as Kubernetes' own components
	if b.client, err = kubernetes.NewForConfig(config); err != nil {
		return err
	}
	if err := b.measure(ctx); err != nil {
		return fmt.Errorf("%w\n%s", err, c.Tails(20))
	}
	return json.NewEncoder(os.Stdout).Encode(b.figures)
}

// withCPU calls do, and records how much CPU time kube-apiserver and the storage servers use in each second of it.
func (b *bench) withCPU(name string, do func() error) error {
	add := func(sign float64) error {
		for of, pids := range map[string][]int{"-apiserver-cpu": {b.cluster.PIDs()["kube-apiserver"]}, "-storage-cpu": b.pids} {
			for _, pid := range pids {
				used, err := process.Used(pid)
				if err != nil {
					return err
				}
				b.figures[name+of] += sign * used.CPU.Seconds() / b.step.Seconds()
			}
		}
		return nil
	}
	if err := add(-1); err != nil {
		return err
	}
	if err := do(); err != nil {
		return err
	}
	return add(1)
}
