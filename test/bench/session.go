package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/keelson-io/keelson/test/bench/load"
	"github.com/keelson-io/keelson/test/bench/report"
	"github.com/keelson-io/keelson/test/bench/server"
)

var (
	errNotBuilt  = errors.New("a server is not built: make bench builds them all")
	errCannotRun = errors.New("cannot measure the table")
	errFailed    = errors.New("runs of keelson, or of what it is compared with, have failed")
)

// session measures one table.
type session struct {
	opts    options
	table   report.Table
	log     *slog.Logger
	out     string // .build/bench
	data    string // the session's data directory, deleted at the end
	logs    string // the servers' output
	values  *load.Values
	results *report.Results
}

func newSession(ctx context.Context, opts options, table report.Table, log *slog.Logger) (*session, error) {
	if table.Check != nil {
		if err := table.Check(); err != nil {
			return nil, fmt.Errorf("%w %s: %w", errCannotRun, table.Name, err)
		}
	}
	for _, spec := range table.Servers {
		if _, err := os.Stat(spec.Binary); err != nil {
			return nil, fmt.Errorf("%w: %s: %w", errNotBuilt, spec.Name, err)
		}
	}
	if opts.complete {
		for _, page := range table.Pages() {
			if err := table.CheckPage(page.Path(opts.root)); err != nil {
				return nil, err
			}
		}
	}
	s := &session{opts: opts, table: table, log: log, out: filepath.Join(opts.root, ".build", "bench"), values: load.NewValues()}
	if err := os.MkdirAll(s.out, 0o755); err != nil {
		return nil, fmt.Errorf("make the directory for results: %w", err)
	}
	if opts.profile != "" {
		if err := os.MkdirAll(opts.profile, 0o755); err != nil {
			return nil, fmt.Errorf("make the directory for profiles: %w", err)
		}
	}
	s.results = report.New(table)
	s.results.Date, s.results.Rounds, s.results.Scale = time.Now().UTC(), opts.roundsOf(table), opts.scale
	return s, s.describe(ctx)
}

// describe adds the machine, the disk and the Postgres version to the results.
func (s *session) describe(ctx context.Context) error {
	dir := s.out
	var err error
	if s.table.Name == report.Postgres || s.table.Name == report.FarPostgres {
		dir = os.TempDir() // test/kit/pg creates the Postgres data directory there
	}
	if slices.Contains([]string{report.Postgres, report.FarPostgres, report.Move}, s.table.Name) {
		if s.results.Software, err = server.DescribePostgres(ctx); err != nil {
			return err
		}
	}
	s.results.Machine, err = report.DescribeMachine(dir)
	return err
}

func (s *session) run(ctx context.Context) error {
	var err error
	if s.data, err = os.MkdirTemp(s.out, "data-"); err != nil {
		return fmt.Errorf("make a data directory: %w", err)
	}
	defer os.RemoveAll(s.data)
	if s.logs, err = os.MkdirTemp(s.out, "logs-"); err != nil {
		return fmt.Errorf("make a directory for logs: %w", err)
	}
	// Evict all executables from the page cache, so that it does not matter how recently each was built.
	for _, spec := range s.table.Servers {
		if err := spec.Uncache(); err != nil {
			return err
		}
	}
	for round := range s.results.Rounds {
		for _, l := range s.table.Loads {
			if l.Elsewhere() {
				continue
			}
			if err := s.runLoad(ctx, round, l); err != nil {
				return err
			}
		}
		if err := os.RemoveAll(s.shared()); err != nil {
			return fmt.Errorf("drop the data of a round: %w", err)
		}
	}
	return s.finish()
}

// shared returns the directory for the data that the loads of the current round share.
func (s *session) shared() string { return filepath.Join(s.data, "shared") }

// runLoad runs one load on all servers. The order of the servers rotates with each round and run.
func (s *session) runLoad(ctx context.Context, round int, l load.Load) error {
	specs := slices.DeleteFunc(slices.Clone(s.table.Servers), func(spec server.Spec) bool { return l.Without[spec.Name] != "" })
	if l.SideBySide {
		return s.runSideBySide(ctx, round, l, specs)
	}
	runs := map[string][]load.Figures{}
	for run := range l.Runs(s.opts.scale) {
		for i := range specs {
			spec := specs[(i+round+run)%len(specs)]
			if run > 0 && l.Combine(runs[spec.Name]) == nil {
				continue // skip a server that has failed in this round, because another run would overwrite its log
			}
			figures, err := s.once(ctx, round, spec, l)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if err != nil {
				s.fail(report.Failure{Round: round + 1, Load: l.Name, Server: spec.Name, Error: err.Error()})
			}
			runs[spec.Name] = append(runs[spec.Name], figures)
		}
	}
	for name, figures := range runs {
		s.results.Add(l, name, l.Combine(figures))
	}
	return nil
}

// runSideBySide runs one load on all servers at once.
func (s *session) runSideBySide(ctx context.Context, round int, l load.Load, specs []server.Spec) error {
	figures := make([]load.Figures, len(specs))
	errs := make([]error, len(specs))
	var runs sync.WaitGroup
	for i, spec := range specs {
		runs.Go(func() { figures[i], errs[i] = s.once(ctx, round, spec, l) })
	}
	runs.Wait()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	for i, spec := range specs {
		if errs[i] != nil {
			s.fail(report.Failure{Round: round + 1, Load: l.Name, Server: spec.Name, Error: errs[i].Error()})
		}
		s.results.Add(l, spec.Name, figures[i])
	}
	return nil
}

func (s *session) fail(f report.Failure) {
	s.log.Error("failed", "round", f.Round, "load", f.Load, "server", f.Server, "error", f.Error)
	s.results.Failures = append(s.results.Failures, f)
}

func (s *session) once(ctx context.Context, round int, spec server.Spec, l load.Load) (load.Figures, error) {
	dir, err := os.MkdirTemp(s.data, l.Name+"-"+spec.Name+"-")
	if err != nil {
		return nil, fmt.Errorf("make a data directory: %w", err)
	}
	defer os.RemoveAll(dir)
	name := fmt.Sprintf("%s-%s-%d", l.Name, spec.Name, round+1)
	r := &load.Run{
		Spec: spec, Scale: s.opts.scale, FlashTime: s.opts.flashTime, Connections: s.opts.connections, Values: s.values, Log: s.log,
		Dir: dir, Keep: filepath.Join(s.data, "keep-"+l.Name+"-"+spec.Name), Shared: filepath.Join(s.shared(), spec.Name),
		LogFile: filepath.Join(s.logs, name+".log"),
	}
	if s.opts.profile != "" {
		r.Profile = filepath.Join(s.opts.profile, name+".pprof")
	}
	begin := time.Now()
	figures, err := l.Do(ctx, r)
	if err == nil {
		s.log.Info("measured", append([]any{"round", round + 1, "server", spec.Name}, logAttrs(l, figures, time.Since(begin))...)...)
	}
	return figures, err
}

func logAttrs(l load.Load, figures load.Figures, took time.Duration) []any {
	ids := make([]string, 0, len(figures))
	for _, m := range l.Measures {
		if _, ok := figures[m.ID]; ok {
			ids = append(ids, m.ID)
		}
	}
	sort.Strings(ids)
	var out []any
	for _, id := range ids {
		out = append(out, id, fmt.Sprintf("%.6g", figures[id]))
	}
	return append(out, "took", took.Round(100*time.Millisecond))
}

// finish writes the results. It returns an error if a failed run makes them invalid (see report.Results.Judgeable). A missed
// performance target is only reported.
func (s *session) finish() error {
	for _, l := range s.table.Loads {
		if l.Elsewhere() {
			if err := s.results.AddElsewhere(l, s.out); err != nil {
				return err
			}
		}
	}
	path := filepath.Join(s.out, "results-"+s.table.Name+"-"+s.results.Date.Format("20060102-150405")+".json")
	if err := s.results.WriteJSON(path); err != nil {
		return fmt.Errorf("write the results: %w", err)
	}
	fmt.Println(s.results.Markdown())
	s.log.Info("results written", "json", path, "logs", s.logs)
	if !s.results.Judgeable() {
		return fmt.Errorf("%w, see above; the page keeps its table", errFailed)
	}
	if !s.opts.complete {
		s.log.Info("the page keeps its table: this was not a whole run")
		return nil
	}
	for _, page := range s.table.Pages() {
		if err := s.table.WritePage(page.Path(s.opts.root), s.results.Excerpt(page)); err != nil {
			return err
		}
	}
	return nil
}
