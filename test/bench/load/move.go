package load

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sort"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/test/bench/server"
	"github.com/keelson-io/keelson/test/bench/stats"
)

const (
	moveValue   = 10_000
	moveWriters = 20
	// moveRate is the number of writes a second during the measurements of the lag and the pause.
	moveRate = 1000
	moveTime = 5 * time.Second
	// lagInterval is the time between two questions for the copy's revision. It is the resolution of the lag.
	lagInterval = 2 * time.Millisecond
)

// Move lists the loads that move a store from Spec.Source to a standby.
func Move() []Load {
	return []Load{moveLoad("move", "100 MB", 10_000), moveLoad("move-2gb", "2 GB", 200_000)}
}

func moveLoad(name, size string, keys int) Load {
	l := Load{Name: name, Timeout: 30 * time.Minute, Measures: []Measure{
		{"copy", "time to copy a store of " + size, Seconds},
		{"copy-put", "maximum write latency at the source during the copy", Seconds},
		{"proof", "time to verify the copy against the source", Seconds},
		{"proof-put", "maximum write latency during the verification", Seconds},
		{"peak", "peak resident memory of one server of the standby", Bytes},
		{"create-direct", "write latency, directly at the source", Seconds},
		{"create-passed", "write latency, through the standby", Seconds},
		{"get-direct", "read latency, directly at the source", Seconds},
		{"get-passed", "read latency, through the standby", Seconds},
		{"lag", "replication lag at 1,000 writes per second: median", Seconds},
		{"lag-p99", "replication lag at 1,000 writes per second: p99", Seconds},
		{"pause", "maximum write latency during a cutover, at 1,000 writes per second", Seconds},
		{"fenced", "time from fencing the source until the standby accepts writes", Seconds},
		{"no-pause", "maximum write latency before the cutover, at 1,000 writes per second", Seconds},
	}}
	for i := range l.Measures {
		l.Measures[i].ID = name + "." + l.Measures[i].ID
	}
	l.run = func(ctx context.Context, r *Run) (Figures, error) {
		m := &move{Run: r, name: name, figures: Figures{}}
		return m.figures, m.run(ctx, r.number(keys/moveWriters, 1))
	}
	return l
}

// move is the state of one run.
type move struct {
	*Run
	name            string
	source, standby *node
	inCharge        standbypb.StandbyClient
	figures         Figures
}

func (m *move) record(id string, d time.Duration) { m.figures[m.name+"."+id] = d.Seconds() }

func (m *move) run(ctx context.Context, keysPerWriter int) (err error) {
	source := *m.Run
	source.Spec, source.Dir, source.LogFile = *m.Spec.Source, filepath.Join(m.Dir, "source"), m.LogFile+"-source"
	if m.source, err = source.fresh(ctx, everywhere); err != nil {
		return err
	}
	defer m.source.stop(ctx)
	stored := &writes{keys: pods, size: moveValue, clients: moveWriters}
	filled, err := m.drive(ctx, m.source, plan{clients: moveWriters, ops: keysPerWriter}, stored.create(m.Values))
	if err != nil {
		return fmt.Errorf("fill the source: %w", err)
	}

	longest, _, err := m.source.longestPut(ctx, m.copy)
	if m.standby != nil {
		defer m.standby.stop(ctx)
	}
	if err != nil {
		return fmt.Errorf("copy: %w", err)
	}
	m.record("copy-put", longest)
	for _, step := range []func(context.Context) error{m.latencies, m.lag, m.prove, m.cutover, m.peak} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return stored.verify(ctx, m.standby, m.Values, result{out: filled})
}

// copy starts the standby, and waits until it has the stored keys.
func (m *move) copy(ctx context.Context) (err error) {
	filled, err := m.source.revision(ctx)
	if err != nil {
		return err
	}
	standby := *m.Run
	standby.Spec = m.Spec.StandbyOf(m.source.procs)
	if m.standby, err = standby.fresh(ctx, everywhere); err != nil {
		return err
	}
	err = poll(ctx, m.standby.procs[0], 20*time.Millisecond, func() error {
		for at := range m.standby.procs {
			client := standbypb.NewStandbyClient(m.standby.first(at).ActiveConnection())
			state, err := client.State(ctx, &standbypb.StateRequest{})
			if err != nil {
				return err
			}
			if state.InCharge && state.Phase == standbypb.Phase_PHASE_FOLLOWING && state.Revision >= filled {
				m.inCharge = client
				return nil
			}
		}
		return errors.New("the copy is behind")
	})
	m.record("copy", time.Since(m.standby.procs[0].Exec))
	return err
}

// latencies measures what passing a call on adds. The standby follows in both cases.
func (m *move) latencies(ctx context.Context) error {
	p := plan{warm: m.time(warmTime), measure: m.time(writeTime)}
	for _, way := range []struct {
		name string
		n    *node
	}{{"direct", m.source}, {"passed", m.standby}} {
		ws := &writes{keys: keyspace{resource: way.name, namespaces: 100}, size: valueSize, clients: 1}
		creates, err := m.driveOpen(ctx, way.n, p, ws.create(m.Values))
		if err != nil {
			return fmt.Errorf("%s creates: %w", way.name, err)
		}
		gets, err := m.driveOpen(ctx, way.n, p, func(ctx context.Context, w *worker) error {
			return checkValue(ctx, w.client, ws.keys.key(w.done), m.Values.at(w.done, 0, valueSize))
		})
		if err != nil {
			return fmt.Errorf("%s gets: %w", way.name, err)
		}
		m.record("create-"+way.name, creates.hist.Quantile(0.5))
		m.record("get-"+way.name, gets.hist.Quantile(0.5))
	}
	return nil
}

// A sighting is the time at which a client has learned of a revision.
type sighting struct {
	revision int64
	at       time.Time
}

// lag writes to the source, and meanwhile polls the copy's revision.
func (m *move) lag(ctx context.Context) error {
	p := plan{warm: m.time(warmTime), measure: m.time(moveTime), rate: moveRate}
	written := make([]sighting, len(p.arrivals()))
	var copied []sighting
	last := make(chan int64, 1)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		create := (&writes{keys: keyspace{resource: "lag", namespaces: 100}, size: valueSize, clients: 1}).create(m.Values)
		_, err := m.driveOpen(ctx, m.source, p, func(ctx context.Context, w *worker) error {
			err := create(ctx, w)
			written[w.done] = sighting{w.last, time.Now()}
			return err
		})
		if err != nil {
			return err
		}
		revision, err := m.source.revision(ctx)
		last <- revision
		return err
	})
	group.Go(func() (err error) {
		copied, err = m.pollCopy(ctx, last)
		return err
	})
	if err := group.Wait(); err != nil {
		return fmt.Errorf("measure the lag: %w", err)
	}
	warm, _ := slices.BinarySearch(p.arrivals(), p.warm)
	hist := lags(written[warm:], copied)
	m.record("lag", hist.Quantile(0.5))
	m.record("lag-p99", hist.Quantile(0.99))
	return nil
}

// pollCopy notes the copy's revision until that has reached the one from the channel.
func (m *move) pollCopy(ctx context.Context, last <-chan int64) (copied []sighting, _ error) {
	var until int64
	for wait.Sleep(ctx, lagInterval) {
		state, err := m.inCharge.State(ctx, &standbypb.StateRequest{})
		if err != nil {
			return nil, err
		}
		copied = append(copied, sighting{state.Revision, time.Now()})
		select {
		case until = <-last:
		default:
		}
		if until > 0 && state.Revision >= until {
			return copied, nil
		}
	}
	return nil, ctx.Err()
}

// lags returns the time from each write until the first sighting of a copy that has it. copied is in order, and covers all writes.
func lags(written, copied []sighting) *stats.Histogram {
	var hist stats.Histogram
	for _, w := range written {
		first := sort.Search(len(copied), func(i int) bool { return copied[i].revision >= w.revision })
		hist.Record(max(0, copied[first].at.Sub(w.at)))
	}
	return &hist
}

func (m *move) prove(ctx context.Context) error {
	longest, took, err := m.standby.longestPut(ctx, func(ctx context.Context) error {
		_, err := m.inCharge.Prove(ctx, &standbypb.ProveRequest{})
		return err
	})
	if err != nil {
		return fmt.Errorf("prove: %w", err)
	}
	m.record("proof", took)
	m.record("proof-put", longest)
	return nil
}

// cutover runs the same writes through the standby twice, the second time with a cutover after the warm-up. No write may fail.
func (m *move) cutover(ctx context.Context) error {
	p := plan{warm: m.time(warmTime), measure: m.time(moveTime), rate: moveRate}
	before := &writes{keys: keyspace{resource: "before", namespaces: 100}, size: valueSize, clients: 1}
	out, err := m.driveOpen(ctx, m.standby, p, before.create(m.Values))
	if err != nil {
		return fmt.Errorf("write before the cutover: %w", err)
	}
	m.record("no-pause", out.hist.Quantile(1))

	during := &writes{keys: keyspace{resource: "during", namespaces: 100}, size: valueSize, clients: 1}
	create, arrivals := during.create(m.Values), p.arrivals()
	first, _ := slices.BinarySearch(arrivals, p.warm)
	var resp *standbypb.CutoverResponse
	begin := make(chan struct{})
	var lastRevision int64
	group, gctx := errgroup.WithContext(ctx)
	group.Go(func() (err error) {
		out, err = m.driveOpen(gctx, m.standby, p, func(ctx context.Context, w *worker) error {
			if w.done == first {
				close(begin)
			}
			err := create(ctx, w)
			if w.done == len(arrivals)-1 {
				lastRevision = w.last
			}
			return err
		})
		return err
	})
	group.Go(func() (err error) {
		select {
		case <-begin:
		case <-gctx.Done():
			return gctx.Err()
		}
		// A long pause is a figure, and no failure.
		resp, err = m.inCharge.Cutover(gctx, &standbypb.CutoverRequest{MaxPauseMs: time.Minute.Milliseconds()})
		return err
	})
	if err := group.Wait(); err != nil {
		return fmt.Errorf("cut over: %w", err)
	}
	if lastRevision <= resp.Revision && m.Scale >= 1 {
		return fmt.Errorf("%w: the writes had ended before the cutover, so they do not show its pause", ErrWrong)
	}
	m.record("pause", out.hist.Quantile(1))
	m.record("fenced", time.Duration(resp.PauseUs)*time.Microsecond)
	return during.verify(ctx, m.standby, m.Values, result{out: out})
}

func (m *move) peak(context.Context) error {
	var most int64
	for _, p := range m.standby.procs {
		peak, err := server.ReadPeak(p.Pid())
		if err != nil {
			return err
		}
		most = max(most, peak)
	}
	m.figures[m.name+".peak"] = float64(most)
	return nil
}
