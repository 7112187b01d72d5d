// Command kube-idle measures the resident and the anonymous memory of each named storage server under an idle kube-apiserver.
// It runs one server at a time, prints the results with the size of the binary, and saves the memory for the table of `make bench`.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/cluster"
	"github.com/keelson-io/keelson/test/kube/process"
	"github.com/keelson-io/keelson/test/kube/storage"
)

func main() {
	output := flag.String("output", "", "the `file` to write; .build/bench/memory-kube.json by default")
	rounds := flag.Int("rounds", 1, "how often each server is measured")
	idle := flag.Duration("idle", 90*time.Second, "how long the server is watched after kube-apiserver is ready")
	flag.Usage = func() {
		fmt.Fprintln(flag.CommandLine.Output(), "usage: kube-idle [flags] server...\nA server is a path, or a name in .build/bin.")
		flag.PrintDefaults()
	}
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, *output, *rounds, *idle, flag.Args()); err != nil {
		fmt.Fprintln(os.Stderr, "kube-idle:", err)
		os.Exit(1)
	}
}

// result is one server's resident memory (VmRSS) in bytes.
type result struct {
	ready int64 // when kube-apiserver has just become ready
	idle  int64 // the median of the last third of the samples
	peak  int64
	// anonymous is like idle, but without mapped files (RssAnon).
	anonymous int64
}

// figures is the format that `make bench` reads. It is keyed by metric name and then by server name. Each slice has one value per round.
type figures map[string]map[string][]float64

func run(ctx context.Context, output string, rounds int, idle time.Duration, servers []string) error {
	bin, err := launch.BinDir()
	if err != nil {
		return err
	}
	if len(servers) == 0 {
		servers = []string{"etcd", "keelson"}
	}
	if output == "" {
		output = filepath.Join(filepath.Dir(bin), "bench", "memory-kube.json")
	}
	resident, anonymous := map[string][]float64{}, map[string][]float64{}
	for range rounds {
		for _, server := range servers {
			name := filepath.Base(server)
			if name == server {
				server = filepath.Join(bin, server)
			}
			binary, err := os.Stat(server)
			if err != nil {
				return err
			}
			r, err := measure(ctx, bin, server, idle)
			if err != nil {
				return fmt.Errorf("%s: %w", server, err)
			}
			fmt.Printf("%s idle under kube-apiserver: %.1f MB resident (ready %.1f MB, peak %.1f MB), %.1f MB anonymous; binary %.1f MB\n",
				name, megabytes(r.idle), megabytes(r.ready), megabytes(r.peak), megabytes(r.anonymous), megabytes(binary.Size()))
			resident[name] = append(resident[name], float64(r.idle))
			anonymous[name] = append(anonymous[name], float64(r.anonymous))
		}
	}
	b, err := json.MarshalIndent(figures{"memory-kube.idle": resident, "memory-kube.anonymous": anonymous}, "", "  ")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(output), 0o755); err != nil {
		return err
	}
	return os.WriteFile(output, append(b, '\n'), 0o644)
}

func measure(ctx context.Context, bin, binary string, idle time.Duration) (result, error) {
	dir, err := os.MkdirTemp("", "kube-idle-")
	if err != nil {
		return result{}, err
	}
	defer os.RemoveAll(dir)
	server, err := storage.Start(ctx, launch.Options{Binary: binary, Dir: dir})
	if err != nil {
		return result{}, err
	}
	defer server.Kill()
	c, err := cluster.Start(ctx, cluster.Options{BinDir: bin, Dir: dir, StorageEndpoint: server.URL()})
	if err != nil {
		return result{}, err
	}
	defer c.Stop()
	resident, anonymous, err := sample(ctx, server, idle)
	if err != nil {
		return result{}, err
	}
	return result{ready: resident[0], idle: settled(resident), peak: slices.Max(resident), anonymous: settled(anonymous)}, nil
}

// sample reads the server's memory once a second, starting immediately.
func sample(ctx context.Context, server *launch.Server, idle time.Duration) (resident, anonymous []int64, _ error) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	end := time.After(idle)
	for {
		n, err := process.ResidentBytes(server.Pid())
		if err != nil {
			return nil, nil, err
		}
		resident = append(resident, n)
		if n, err = process.AnonymousBytes(server.Pid()); err != nil {
			return nil, nil, err
		}
		anonymous = append(anonymous, n)
		select {
		case <-tick.C:
		case <-end:
			return resident, anonymous, nil
		case <-server.Exited():
			return nil, nil, child.ErrExited
		case <-ctx.Done():
			return nil, nil, ctx.Err()
		}
	}
}

// settled returns the median of the last third of the samples.
func settled(samples []int64) int64 {
	sorted := slices.Sorted(slices.Values(samples[len(samples)*2/3:]))
	return sorted[len(sorted)/2]
}

func megabytes(n int64) float64 { return float64(n) / 1e6 }
