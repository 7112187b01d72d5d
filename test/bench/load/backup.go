package load

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

// vanishRate is the number of writes a second while the machine vanishes.
const vanishRate = 500

// Backup lists the loads on continuous backup. Each measures the backup on a server with Spec.Backup, and its baseline on any other.
// program is the path of kube-bench.
func Backup(program string) []Load {
	const minute = time.Minute
	return []Load{
		{Name: "create-text", Timeout: 2 * minute, repeats: 3, run: withText(createText), Measures: []Measure{
			{"create-text.rate", "write throughput (creates), 100 clients. Baseline: no backup", PerSecond},
			{"create-text.p99", "p99 latency of these creates", Seconds},
		}},
		{Name: "vanish", Timeout: 2 * minute, run: withText(vanish), Measures: []Measure{
			{"vanish.time", "age of the oldest lost write if the machine is lost at the worst moment. Baseline: the upload interval", Seconds},
			{"vanish.writes", "number of acknowledged writes lost in that case, at 500 writes per second", Number},
		}},
		{Name: "shipped", Timeout: 30 * minute, run: shipped(program), Measures: []Measure{
			{"shipped.log", "bytes of changes uploaded while 4,000 pods start. Baseline: the size of the keys and values written", Bytes},
			{"shipped.all", "all bytes uploaded in that time, including bases and merged files", Bytes},
		}},
		{Name: "restore", Timeout: 15 * minute, repeats: 2, run: withText(restoreAged), Measures: []Measure{
			{"restore.takes", "time for `keelson restore` of 150,000 objects of 8 kB and an hour of changes. Baseline: `keelson snapshot restore`", Seconds},
			{"restore.source", "size of that backup. Baseline: the size of the snapshot", Bytes},
		}},
		{Name: "at", Timeout: 15 * minute, repeats: 3, run: withText(firstAnswer), Measures: []Measure{
			{"at.serving", "startup time of `keelson at` on that backup, until the first read. Baseline: a server on its data directory", Seconds},
		}},
		{Name: "at-list", Timeout: 15 * minute, run: withText(listAged), Measures: []Measure{
			{"at-list.takes", "time for `keelson at` to list all objects in pages of 500. Same baseline", Seconds},
			{"at-list.peak", "peak resident memory until that list is complete. Same baseline", Bytes},
		}},
	}
}

// withText makes a load write values that compress. Random ones would cost the backup more bytes and less processor time than real ones.
func withText(run func(context.Context, *Run) (Figures, error)) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		text := *r
		text.Values = textValues()
		return run(ctx, &text)
	}
}

// once returns the figures of a step whose result all servers of a round share. The first caller runs the step in an empty directory.
func (r *Run) once(name string, step func(dir string) (Figures, error)) (dir string, figures Figures, err error) {
	dir = filepath.Join(filepath.Dir(r.Shared), name)
	if data, err := os.ReadFile(dir + ".json"); err == nil {
		err = json.Unmarshal(data, &figures)
		return dir, figures, err
	}
	if err := errors.Join(os.RemoveAll(dir), os.MkdirAll(dir, 0o700)); err != nil { // a failed step may have left a part
		return "", nil, err
	}
	if figures, err = step(dir); err != nil {
		return "", nil, err
	}
	data, err := json.Marshal(figures)
	return dir, figures, errors.Join(err, os.WriteFile(dir+".json", data, 0o600))
}

// createText measures for two intervals, so that the uploads fall into the measurement.
func createText(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	w := &writes{keys: pods, size: valueSize, clients: 100, time: 2 * server.BackupInterval}
	figures, err := r.writeLoad(ctx, n, w, named{"create-text", w.create(r.Values)})
	if err != nil || !r.Spec.Backup {
		return figures, err
	}
	// A backup that failed would have cost nothing.
	last, err := n.revision(ctx)
	if _, stopErr := n.stop(ctx); err != nil || stopErr != nil {
		return nil, firstError(err, stopErr)
	}
	safe, err := r.safeRevision(ctx, n.opts[0].Dir)
	if err == nil && safe != last {
		err = fmt.Errorf("%w: the backup ends at revision %d, and the store at %d", ErrWrong, safe, last)
	}
	return figures, err
}

// timeMachine starts "keelson at" on the backup in dir, and waits for its first answer.
func (r *Run) timeMachine(ctx context.Context, dir string, k known) (*node, error) {
	at := *r
	at.Spec = r.Spec.TimeMachine()
	return at.start(ctx, dir, k)
}

// safeRevision returns the newest revision of the backup in dir.
func (r *Run) safeRevision(ctx context.Context, dir string) (int64, error) {
	n, err := r.timeMachine(ctx, dir, known{key: probe})
	if err != nil {
		return 0, err
	}
	defer n.stop(ctx)
	return n.revision(ctx)
}

// vanish measures the worst moment to lose the machine: just before an upload arrives. It kills the server when an upload has arrived,
// and takes that upload away again.
func vanish(ctx context.Context, r *Run) (Figures, error) {
	if !r.Spec.Backup {
		return Figures{"vanish.time": server.BackupInterval.Seconds(), "vanish.writes": vanishRate * server.BackupInterval.Seconds()}, nil
	}
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	dir := n.opts[0].Dir
	answered := map[int64]time.Time{} // by revision
	var before, arrived []string
	var now time.Time
	tick := time.NewTicker(time.Second / vanishRate)
	defer tick.Stop()
	count := func(names []string, kind string) int {
		return len(slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !strings.HasPrefix(filepath.Base(name), kind) }))
	}
	// The base must stay, and so must a first interval that began before the writes.
	stays := func(kind string) bool { return count(before, kind) > count(arrived, kind) }
	for ; count(arrived, "log-") == 0 || !stays("base-") || !stays("log-"); <-tick.C {
		i := len(answered)
		rev, err := createKey(ctx, n.conn(0).Client, pods.key(i), r.Values.at(i, 0, valueSize))
		if err != nil {
			return nil, err
		}
		now = time.Now()
		answered[rev] = now
		names, _, err := filesIn(server.BackupDir(dir))
		if err != nil {
			return nil, err
		}
		before, arrived = names, slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(before, name) })
	}
	err = n.procs[0].Kill()
	for _, name := range arrived {
		err = errors.Join(err, os.Remove(name))
	}
	safe, safeErr := r.safeRevision(ctx, dir)
	if err := firstError(err, safeErr); err != nil {
		return nil, err
	}
	oldest, ok := answered[safe+1]
	if !ok {
		return nil, fmt.Errorf("%w: no write is lost without the last upload", ErrWrong)
	}
	lost := 0
	for rev := range answered {
		if rev > safe {
			lost++
		}
	}
	return Figures{"vanish.time": now.Sub(oldest).Seconds(), "vanish.writes": float64(lost)}, nil
}

// filesIn returns the complete files under a path, and the sum of their sizes.
func filesIn(root string) (names []string, size int64, err error) {
	err = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && (entry.IsDir() || strings.HasPrefix(entry.Name(), ".") || strings.HasSuffix(path, ".part")) {
			return nil
		}
		var info fs.FileInfo
		if err == nil {
			info, err = entry.Info()
		}
		if err == nil {
			names, size = append(names, path), size+info.Size()
		} else if errors.Is(err, fs.ErrNotExist) {
			return nil // not written yet, or just merged
		}
		return err
	})
	return names, size, err
}

// shipped runs one control plane, which gives the figures of both columns.
func shipped(program string) func(context.Context, *Run) (Figures, error) {
	return func(ctx context.Context, r *Run) (Figures, error) {
		_, figures, err := r.once("shipped", func(string) (Figures, error) {
			return r.figuresOf(exec.CommandContext(ctx, program, "-server="+r.Spec.Binary, "-dir="+r.Dir, "-settle=0s",
				"-backup="+server.BackupInterval.String(),
				fmt.Sprintf("-nodes=%d", r.number(kubeNodes, 1)), fmt.Sprintf("-pods=%d", r.number(kubePods, 1))), "shipped")
		})
		if err == nil && !r.Spec.Backup {
			figures = Figures{"shipped.log": figures["shipped.written"], "shipped.all": figures["shipped.written"]}
		}
		return figures, err
	}
}
