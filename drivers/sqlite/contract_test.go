package sqlite

import (
	"context"
	"path/filepath"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/drivers/drivertest"
	"github.com/keelson-io/keelson/internal/testing/sweep"
)

// running is a log whose Run method is active.
type running struct {
	*Log
	cancel context.CancelFunc
	ended  chan struct{}
	once   sync.Once
}

func runLog(l *Log) *running {
	ctx, cancel := context.WithCancel(context.Background())
	r := &running{Log: l, cancel: cancel, ended: make(chan struct{})}
	go func() {
		defer close(r.ended)
		_ = l.Run(ctx)
	}()
	return r
}

func (r *running) Close() error {
	r.once.Do(func() {
		r.cancel()
		<-r.ended
	})
	return r.Log.Close()
}

func TestContract(t *testing.T) {
	for name, opts := range map[string]Options{
		"Default": {},
		// Tiny limits make saves and vacuuming run constantly.
		"Small":     {PageSize: 512, CheckpointBytes: 16 << 10, Readers: 2, WriterCache: 16 << 10, ReaderCache: 16 << 10, FreePages: 1},
		"SmallLazy": {PageSize: 512, CheckpointBytes: 16 << 10, Readers: 2, WriterCache: 16 << 10, ReaderCache: 16 << 10, FreePages: 1, Lazy: true},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "Small" { // the contract of package raft runs on a Lazy log
				sweep.Repeats(t, "Small")
			}
			drivertest.Run(t, drivertest.Harness{
				Durable: true,
				Lazy:    opts.Lazy,
				New:     func(t *testing.T) string { return filepath.Join(t.TempDir(), "log.db") },
				Open: func(place string) (drivertest.Log, error) {
					opts.Path = place
					l, err := Open(context.Background(), opts)
					if err != nil {
						return nil, err
					}
					return runLog(l), nil
				},
				Doubts: doubts(opts),
				Doubt: func(t *testing.T, l drivertest.Log, _ drivertest.Doubt) {
					// The open database stays on the real disk. Only the journal and the directory matter here.
					failLastSync(mountDisk(t, filepath.Dir(l.(*running).Path()), 1))
				},
			})
		})
	}
}

// doubts lists the cases of ErrUncertain that drivertest should test. A Lazy log never returns that error. If the log is not Lazy, a
// write that fails with ErrUncertain has always taken effect.
func doubts(o Options) []drivertest.Doubt {
	if o.Lazy {
		return []drivertest.Doubt{}
	}
	return []drivertest.Doubt{{Done: true}, {Scrub: true, Done: true}}
}
