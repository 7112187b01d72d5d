package load

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
	"github.com/keelson-io/keelson/test/bench/stats"
)

// ErrWrong means that a server returned a wrong answer without an error.
var ErrWrong = errors.New("load: wrong answer")

// Unit is the unit of a figure.
type Unit string

// The units of figures.
const (
	PerSecond Unit = "/s"
	Seconds   Unit = "s"
	Bytes     Unit = "B"
	Number    Unit = "1"
	Times     Unit = "×"       // a ratio of two figures of one run
	Share     Unit = "%"       // stored as a fraction from 0 to 1
	Running   Unit = "running" // 1 if a program runs, and 0 if it has exited
)

// MoreIsBetter reports whether a higher figure is better.
func (u Unit) MoreIsBetter() bool { return u == PerSecond || u == Share || u == Running }

// Measure describes one quantity that a load measures. A measured value is called a figure.
type Measure struct {
	// ID names the measure in the results and in the performance targets (report.Floor).
	ID string
	// Title labels the row in tables. A measure without a title appears only in the JSON.
	Title string
	// Unit is the figure's unit. It also determines whether a higher figure is better.
	Unit Unit
}

// Figures are the results of one run of a load, by Measure.ID.
type Figures map[string]float64

// Load is one workload of the benchmark.
type Load struct {
	// Name selects the load on the command line.
	Name string
	// Measures describe the load's figures.
	Measures []Measure
	// Timeout limits one run, including the server's start.
	Timeout time.Duration
	// Without lists the servers on which the load does not run. It maps a server's name to the reason.
	Without map[string]string
	// Shares are the IDs of the measures that apply only if several servers share the data.
	Shares []string
	// SideBySide runs the load on all servers at once, and once a round. Its figures must not depend on the processor.
	SideBySide bool
	// repeats is the number of runs in a round when Run.Scale is 1. 0 means one run.
	repeats int
	// summed makes a round's figure the sum of its runs, instead of their median.
	summed bool
	// run performs the load once. The field is nil if another program measures the figures (see Elsewhere).
	run func(ctx context.Context, r *Run) (Figures, error)
}

// Elsewhere reports whether another program runs this load and leaves the figures in a file.
func (l Load) Elsewhere() bool { return l.run == nil }

// Runs returns how many times the load runs on each server in one round. The servers take turns after every run.
func (l Load) Runs(scale float64) int { return max(1, int(float64(l.repeats)*scale)) }

// Combine merges the runs of one round. It returns the median of each figure, or the sum if l.summed is set. If any run has failed
// (its Figures are nil), Combine returns nil.
func (l Load) Combine(runs []Figures) Figures {
	round, values := Figures{}, map[string][]float64{}
	for _, run := range runs {
		if run == nil {
			return nil
		}
		for id, v := range run {
			round[id] += v
			values[id] = append(values[id], v)
		}
	}
	if !l.summed {
		for id := range round {
			round[id] = stats.Of(values[id]).Median
		}
	}
	return round
}

// measures reports whether the load produces m on the given server.
func (l Load) measures(m Measure, spec server.Spec) bool {
	return spec.Processes > 1 || !slices.Contains(l.Shares, m.ID)
}

const (
	noMemory = "keeps nothing but the loads' keys"
	noDisk   = "writes nothing"
	slowFill = "1,000,000 creates take it more than ten minutes"
)

// anonymousTitle labels the row that follows a row of resident memory.
const anonymousTitle = "of which anonymous memory"

// All lists the loads in the order in which they are run and shown.
func All() []Load {
	const minute = time.Minute
	loads := []Load{
		{Name: "create-100", Timeout: minute, run: create("create-100", 100, everywhere), Measures: []Measure{
			{"create-100.rate", "write throughput (creates), 100 clients", PerSecond},
			{"create-100.p99", "p99 latency of these creates", Seconds},
		}},
		{Name: "create-1", Timeout: minute, run: create("create-1", 1, everywhere), Measures: []Measure{
			{"create-1.rate", "write throughput (creates), 1 client", PerSecond},
			{"create-1.p99", "", Seconds},
		}},
		{Name: "put-1000", Timeout: minute, run: put, Measures: []Measure{
			{"put-1000.rate", "write throughput (puts of 256 B), 1,000 clients", PerSecond},
			{"put-1000.p99", "", Seconds},
		}},
		{Name: "get-100", Timeout: minute, run: get("get-100", everywhere), Measures: []Measure{
			{"get-100.rate", "read throughput (gets), 100 clients", PerSecond},
			{"get-100.p99", "", Seconds},
		}},
		{Name: "create-user", Timeout: minute, run: asUser(create("create-user", 100, everywhere)), Without: withoutUsers(), Measures: []Measure{
			{"create-user.rate", "write throughput (creates), 100 clients, as a user with 20 roles", PerSecond},
			{"create-user.p99", "", Seconds},
		}},
		{Name: "get-user", Timeout: minute, run: asUser(get("get-user", everywhere)), Without: withoutUsers(), Measures: []Measure{
			{"get-user.rate", "read throughput (gets), 100 clients, as a user with 20 roles", PerSecond},
			{"get-user.p99", "", Seconds},
		}},
		{Name: "watch-10", Timeout: 2 * minute, run: watchUpdates, Measures: []Measure{
			{"watch-10.events", "watch events delivered to 10 watchers of a prefix, with prev_kv", PerSecond},
			{"watch-10.writes", "", PerSecond},
		}},
		{Name: "watch-1000", Timeout: 2 * minute, run: watchPrefixes, Measures: []Measure{
			{"watch-1000.rate", "write throughput (creates) under 1,000 prefixes with one watcher each", PerSecond},
			{"watch-1000.lag", "", Seconds},
		}},
		{Name: "list", Timeout: 2 * minute, run: list, Measures: []Measure{
			{"list.unpaged", "lists of 10,000 keys, without pagination", PerSecond},
			{"list.paged", "lists of 10,000 keys, in pages of 500", PerSecond},
			{"list.keys-only", "lists of 10,000 keys, keys only", PerSecond},
			{"list.count", "lists of 10,000 keys, count only", PerSecond},
		}},
		{Name: "memory", Timeout: minute, run: memory, Without: map[string]string{"null": noMemory}, Measures: []Measure{
			{"memory.10k", "resident memory after 10,000 creates", Bytes},
			{"memory.10k-anonymous", anonymousTitle, Bytes},
		}},
		{Name: "memory-kube", Without: map[string]string{"null": noMemory}, Measures: []Measure{
			{"memory-kube.idle", "resident memory, idle under kube-apiserver", Bytes},
			{"memory-kube.anonymous", anonymousTitle, Bytes},
		}},
	}
	return append(loads, diskAndRestart()...)
}

func diskAndRestart() []Load {
	const minute = time.Minute
	return []Load{
		{Name: "disk-100", Timeout: 2 * minute, run: disk(diskWrites{100, "put", (*writes).put}), Without: map[string]string{"null": noDisk}, Measures: []Measure{
			{"disk-100.put", "bytes written to disk per put, 100 clients", Bytes},
			{"disk-100.put-and-stop", "", Bytes},
		}},
		{Name: "disk-1", Timeout: 2 * minute, run: disk(diskWrites{1, "put", (*writes).put}), Without: map[string]string{"null": noDisk}, Measures: []Measure{
			{"disk-1.put", "the same, 1 client", Bytes},
			{"disk-1.put-and-stop", "", Bytes},
		}},
		{
			Name: "restart", Timeout: 5 * minute, run: restart,
			Without: map[string]string{"null": noDisk, "kine": slowFill, "kine-full": slowFill},
			Measures: []Measure{
				{"restart.memory", "resident memory after a restart with 1,000,000 keys of 128 B", Bytes},
				{"restart.anonymous", anonymousTitle, Bytes},
				{"restart.serving", "startup time with 1,000,000 keys", Seconds},
			},
		},
	}
}
