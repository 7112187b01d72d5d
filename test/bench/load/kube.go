package load

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"time"
)

const (
	kubeNodes  = 200
	kubePods   = 4_000
	kubeSettle = 30 * time.Second
	kubeIdle   = time.Minute

	kubeCompact       = 30 * time.Second
	kubeCompactedPods = 2_500
	kubeCompactedIdle = 3 * kubeCompact
)

// controlPlane describes a load on a Kubernetes control plane.
type controlPlane struct {
	name    string        // the load's name
	pods    int           // the number of pods; with 0, no nodes are created either
	idle    time.Duration // how long to measure the idle cluster; 0: measure the creation of the pods
	compact time.Duration // compaction interval; 0: kube-apiserver's default
}

// Kube lists the loads that run a Kubernetes control plane. The argument is the path of the kube-bench binary (test/kube/cmd/kube-bench).
// kube-bench is a separate program because only the module test/kube depends on Kubernetes.
func Kube(program string) []Load {
	var (
		pods          = controlPlane{name: "kube-pods", pods: kubePods}
		compactedPods = controlPlane{name: "kube-compacted-pods", pods: kubePods, compact: kubeCompact}
		compactedIdle = controlPlane{name: "kube-compacted-idle", pods: kubeCompactedPods, idle: kubeCompactedIdle, compact: kubeCompact}
		idle          = controlPlane{name: "kube-idle", idle: kubeIdle}
	)
	return []Load{
		{Name: pods.name, Timeout: 30 * time.Minute, run: kube(program, pods), Measures: []Measure{
			{"kube-pods.memory", "resident memory with 200 nodes and 4,000 pods", Bytes},
			{"kube-pods.anonymous", anonymousTitle, Bytes},
			{"kube-pods.cpu", "CPU time until all pods run", Seconds},
			{"kube-pods.written", "bytes written to disk until all pods run", Bytes},
			{"kube-pods.size", "size of the data directory", Bytes},
			{"kube-pods.restart", "restart time after kill -9, until the first write", Seconds},
		}},
		{Name: compactedPods.name, Timeout: 30 * time.Minute, run: kube(program, compactedPods), Measures: []Measure{
			{"kube-compacted-pods.written", "bytes written to disk until 4,000 pods run, compacted every 30 s", Bytes},
		}},
		{Name: compactedIdle.name, Timeout: 30 * time.Minute, run: kube(program, compactedIdle), Measures: []Measure{
			{"kube-compacted-idle.written", "bytes written to disk in 90 s with 200 nodes and 2,500 idle pods, compacted every 30 s", Bytes},
		}},
		{Name: idle.name, Timeout: 10 * time.Minute, run: kube(program, idle), Measures: []Measure{
			{"kube-idle.memory", "resident memory without nodes", Bytes},
			{"kube-idle.anonymous", anonymousTitle, Bytes},
			{"kube-idle.cpu", "CPU time in an idle minute", Seconds},
			{"kube-idle.written", "bytes written to disk in an idle minute", Bytes},
		}},
	}
}

// kube returns a load that runs kube-bench against the server. kube-bench prints the load's figures.
func kube(program string, c controlPlane) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		args := []string{"-server=" + r.Spec.Binary, "-dir=" + r.Dir,
			"-settle=" + r.time(kubeSettle).String(), "-idle=" + r.time(c.idle).String(), "-compact=" + r.time(c.compact).String()}
		if c.pods > 0 {
			args = append(args, fmt.Sprintf("-nodes=%d", r.number(kubeNodes, 1)), fmt.Sprintf("-pods=%d", r.number(c.pods, 1)))
		}
		return r.figuresOf(exec.CommandContext(ctx, program, args...), c.name)
	}
}

// figuresOf runs a program of test/kube and returns the figures that it prints. Each figure's name is prefixed with the load's name.
func (r *Run) figuresOf(cmd *exec.Cmd, load string) (Figures, error) {
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // lets the program stop its control plane
	cmd.WaitDelay = time.Minute
	log, err := os.Create(r.LogFile)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, log
	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("%w, see %s", err, r.LogFile)
	}
	var printed Figures
	if err := json.Unmarshal(out.Bytes(), &printed); err != nil {
		return nil, fmt.Errorf("read the figures of %s: %w", cmd.Path, err)
	}
	figures := Figures{}
	for name, value := range printed {
		figures[load+"."+name] = value
	}
	return figures, nil
}
