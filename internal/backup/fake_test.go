package backup

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
)

// fake is a Target in memory. A test can set the hooks to make the matching method fail or block.
type fake struct {
	destination.Target // for the methods that this package does not call

	mu    sync.Mutex
	files map[string][]byte

	put, putObject, open, list, remove func(context.Context) error
	// flip makes Put corrupt the data.
	flip bool
}

var _ destination.Target = &fake{}

func (f *fake) String() string { return "fake/" }

func ask(ctx context.Context, hook func(context.Context) error) error {
	if hook == nil {
		return nil
	}
	return hook(ctx)
}

func (f *fake) Put(ctx context.Context, b destination.Snapshot, r io.Reader) error {
	data, err := io.ReadAll(r)
	if err == nil {
		err = ask(ctx, f.put)
	}
	if err == nil && int64(len(data)) != b.Size {
		err = destination.ErrShort
	}
	if err != nil {
		return err
	}
	if f.flip {
		data[len(data)/2] ^= 1
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.files == nil {
		f.files = map[string][]byte{}
	}
	f.files[b.Name()] = data
	return nil
}

func (f *fake) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := ask(ctx, f.open); err != nil {
		return nil, err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	data, ok := f.files[name]
	if !ok {
		return nil, errors.New("it is not there")
	}
	return io.NopCloser(bytes.NewReader(data)), nil
}

func (f *fake) List(ctx context.Context) (all []destination.Snapshot, err error) {
	if err := ask(ctx, f.list); err != nil {
		return nil, err
	}
	return destination.ListIn(ctx, f)
}

func (f *fake) ScanObjects(_ context.Context, _ string, begin func() destination.Visitor) error {
	visit := begin()
	f.mu.Lock()
	defer f.mu.Unlock()
	for name, data := range f.files {
		visit(name, int64(len(data)))
	}
	return nil
}

func (f *fake) PutObject(ctx context.Context, name string, data []byte) error {
	if err := ask(ctx, f.putObject); err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.files[name] = data
	return nil
}

func (f *fake) Remove(ctx context.Context, name string) error {
	if err := ask(ctx, f.remove); err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.files, name)
	return nil
}

func (f *fake) Sweep(context.Context, uint64) error { return nil }

// has returns the sorted file names.
func (f *fake) has() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Sorted(maps.Keys(f.files))
}

// fake.with adds one backup of the given cluster for each of the given times.
func (f *fake) with(cluster uint64, times ...string) *fake {
	if f.files == nil {
		f.files = map[string][]byte{}
	}
	for _, text := range times {
		f.files[destination.Snapshot{Cluster: cluster, Time: at(text), Revision: 1}.Name()] = []byte("old")
	}
	return f
}

func hangs(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func snapshotOf(text string, revision int64) *Snapshot {
	return &Snapshot{ReadCloser: io.NopCloser(bytes.NewReader([]byte(text))), Size: int64(len(text)), Revision: revision}
}

func discard() *slog.Logger { return slog.New(slog.DiscardHandler) }

func schedule(t *testing.T, text string) Schedule {
	t.Helper()
	s, err := ParseSchedule(text)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func fixed(text string) func() time.Time { return func() time.Time { return at(text) } }

func at(text string) time.Time {
	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		panic(err)
	}
	return t
}

func fileNames(t *testing.T, dir string) (names []string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

func write(t *testing.T, path string) {
	t.Helper()
	if err := os.WriteFile(path, []byte("content"), 0o600); err != nil {
		t.Fatal(err)
	}
}
