package load

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

const (
	// starts is the number of starts per round. It is high because etcd's start time varies with a random election timeout.
	starts        = 15
	envtestPlanes = 20
	// startPoll is the pause between attempts to reach a starting server. A shorter pause would not help, because timers in an idle Go
	// program are only precise to a millisecond.
	startPoll = time.Millisecond
)

// Start lists the loads that start a server on an empty store. The directory bin must contain the binaries kube-apiserver and
// envtest-bench (built from test/kube).
func Start(bin string) []Load {
	const otherFlags = "does not take etcd's flags"
	return []Load{
		{Name: "start", Timeout: time.Minute, run: firstWrite, repeats: starts, Measures: []Measure{
			{"start.write", "startup time with an empty store, until the first acknowledged write", Seconds},
		}},
		{Name: "idle", Timeout: time.Minute, run: idleMemory, Measures: []Measure{
			{"idle.memory", "resident memory after 3 s of idling", Bytes},
			{"idle.anonymous", anonymousTitle, Bytes},
		}},
		{Name: "binary", Timeout: time.Minute, run: strippedSize, Measures: []Measure{
			{"binary.stripped", "size of the binary after `strip`", Bytes},
		}},
		{
			Name: "envtest", Timeout: 10 * time.Minute, run: envtest(bin), repeats: envtestPlanes, summed: true,
			Without: map[string]string{server.Kine: otherFlags, server.KineMemory: otherFlags, server.Keelson: "tests run it in memory"},
			Measures: []Measure{
				{"envtest.total", "envtest: start 20 control planes, test a controller on each, and stop them", Seconds},
				{"envtest.start", "", Seconds},
				{"envtest.test", "", Seconds},
				{"envtest.stop", "", Seconds},
			},
		},
	}
}

// startAndWrite starts the server on an empty store and creates a key. It returns the time from exec to the answer.
func (r *Run) startAndWrite(ctx context.Context) (*node, time.Duration, error) {
	n := &node{spec: r.Spec, log: r.LogFile}
	var took time.Duration
	write := func() error {
		client, err := dial(n.procs[0].Client, "")
		if err != nil {
			return err
		}
		defer client.Close()
		_, err = createKey(ctx, client, pods.key(0), r.Values.at(0, 0, valueSize))
		took = time.Since(n.procs[0].Exec)
		return err
	}
	err := r.startAll(ctx, n, filepath.Join(r.Dir, "data"))
	if err == nil {
		err = poll(ctx, n.procs[0], startPoll, write)
	}
	if err != nil {
		_, stopErr := n.stop(ctx)
		return nil, 0, fmt.Errorf("wait for the first write: %w (%v), see %s", err, stopErr, r.LogFile)
	}
	return n, took, nil
}

func firstWrite(ctx context.Context, r *Run) (Figures, error) {
	n, took, err := r.startAndWrite(ctx)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	return Figures{"start.write": took.Seconds()}, n.ask(ctx, 0, known{pods.key(0), r.Values.at(0, 0, valueSize)})
}

func idleMemory(ctx context.Context, r *Run) (Figures, error) {
	n, _, err := r.startAndWrite(ctx)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	rss, err := n.settledRSS(ctx, r.time(settleTime))
	if err != nil {
		return nil, err
	}
	return Figures{"idle.memory": rss.largest, "idle.anonymous": rss.anonymous}, nil
}

// strippedSize measures the size of the server's binary. It uses a copy from which symbols and debugging information are removed.
func strippedSize(ctx context.Context, r *Run) (Figures, error) {
	stripped := filepath.Join(r.Dir, "stripped")
	if out, err := exec.CommandContext(ctx, "strip", "-o", stripped, r.Spec.Binary).CombinedOutput(); err != nil {
		return nil, fmt.Errorf("strip %s: %w: %s", r.Spec.Binary, err, out)
	}
	info, err := os.Stat(stripped)
	if err != nil {
		return nil, err
	}
	// Evict the binary from the page cache, where the strip command has left it. A cached binary would raise the server's resident
	// memory in the next round, because the kernel maps cached pages into a process before they are needed.
	return Figures{"binary.stripped": float64(info.Size())}, r.Spec.Uncache()
}

// envtest returns a load that runs one Kubernetes control plane with envtest. The benchmarked server takes the place of etcd.
func envtest(bin string) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		cmd := exec.CommandContext(ctx, filepath.Join(bin, "envtest-bench"))
		cmd.Env = append(cmd.Environ(), r.Spec.Env...)
		cmd.Env = append(cmd.Env, "TMPDIR="+r.Dir, "TEST_ASSET_ETCD="+r.Spec.Binary, "TEST_ASSET_KUBE_APISERVER="+filepath.Join(bin, "kube-apiserver"))
		return r.figuresOf(cmd, "envtest")
	}
}
