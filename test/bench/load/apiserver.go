package load

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	apiserverStep = 10 * time.Second
	cacherTime    = 5 * time.Second
)

// APIServer lists the loads that measure what the clients of kube-apiserver feel. bin is the directory of the programs apiserver-bench
// and cacher-bench, from test/kube/cmd.
func APIServer(bin string) []Load {
	latency := func(id, title string) []Measure {
		return []Measure{{id + "median", title + ": median", Seconds}, {id + "p99", title + ": p99", Seconds}}
	}
	others := func(id, during string) []Measure {
		return slices.Concat(
			latency(id+"get-", during+"gets"), latency(id+"create-", during+"creates"), latency(id+"event-", during+"from a create to its watch event"),
			[]Measure{
				{id + "apiserver-cpu", during + "CPU time of kube-apiserver per second", Seconds},
				{id + "storage-cpu", during + "CPU time of the storage per second", Seconds},
			})
	}
	const busy = "30 resources are listed; "
	return []Load{
		{Name: "apiserver", Timeout: 10 * time.Minute, Measures: slices.Concat(
			latency("apiserver.list-one-", "lists by one client"), latency("apiserver.list-", "40 lists per second"), others("apiserver.calm-", ""),
			latency("apiserver.busy-list-", busy+"these lists"), others("apiserver.busy-", busy),
			[]Measure{{"apiserver.start", "startup time of kube-apiserver", Seconds}, {"apiserver.namespace", "time to delete a namespace", Seconds}},
		), run: onServers("apiserver", filepath.Join(bin, "apiserver-bench"), func(r *Run, n *node) []string {
			var pids []string
			for _, p := range n.procs {
				pids = append(pids, fmt.Sprint(p.Pid()))
			}
			return []string{"-pids=" + strings.Join(pids, ","), "-dir=" + r.Dir, "-step=" + r.time(apiserverStep).String()}
		})},
		{
			Name: "cacher", Timeout: 2 * time.Minute, Measures: latency("cacher.", "gets in the watch cache of Kubernetes 1.38"),
			run: onServers("cacher", filepath.Join(bin, "cacher-bench"), func(r *Run, _ *node) []string {
				return []string{"-time=" + r.time(cacherTime).String()}
			}),
		},
	}
}

// onServers returns a load that starts the servers, and runs a program of test/kube against all of them.
func onServers(name, program string, args func(*Run, *node) []string) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		n, err := r.fresh(ctx, everywhere)
		if err != nil {
			return nil, err
		}
		defer n.stop(ctx)
		var urls []string
		for _, p := range n.procs {
			urls = append(urls, "http://"+p.Client)
		}
		client := *r
		client.LogFile += "-client"
		figures, err := client.figuresOf(exec.CommandContext(ctx, program, append(args(r, n), "-endpoints="+strings.Join(urls, ","))...), name)
		return figures, n.checkLeader(ctx, err)
	}
}
