package heal

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// hangingPlace counts its listings, and answers none.
type hangingPlace struct {
	destination.Target
	listings atomic.Int64
}

func (p *hangingPlace) String() string { return "the place" }

func (p *hangingPlace) ScanObjects(ctx context.Context, _ string, _ func() func(string, int64) string) error {
	p.listings.Add(1)
	<-ctx.Done()
	return errors.New("no answer")
}

// runHealer serves a store with one key, whose other members are away. The result damages the value, and reads it.
func runHealer(t *testing.T, o Options) (_ *Healer, readDamaged func()) {
	ctx, mem, logger := t.Context(), memory.NewDatabase(), slog.New(slog.DiscardHandler)
	store, err := sqllog.Open(ctx, sqllog.Options{Log: mem.Open(), Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	h := New(Server{Store: store, Conditions: condition.NewList(logger), Logger: logger, MembersAway: func() bool { return true }}, o)
	go store.Run(ctx)
	go h.Run(ctx)
	if _, err := store.Do(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte("v")}, 2); err != nil {
		t.Fatal(err)
	}
	position := store.Index().Get("k", 2).Position
	return h, func() {
		mem.Damage(position, memory.BadValue)
		if _, err := store.PastValues(ctx, []int64{position}); err == nil {
			t.Fatal("the damaged value was read")
		}
	}
}

// A Healer is idle without damage, and repeats a failed search ever more rarely. The test uses the fake clock.
func TestBackupThatHangs(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		place := new(hangingPlace)
		h, read := runHealer(t, Options{Place: place})
		time.Sleep(time.Hour)
		if h.Check(t.Context()); place.listings.Load() != 0 {
			t.Error("a sound store has listed its backup")
		}
		var waited time.Duration
		for range 24 * 60 {
			began := time.Now()
			read()
			waited += time.Since(began)
			time.Sleep(time.Minute)
		}
		if n := place.listings.Load(); waited != readPatience || n < 20 || n > 40 {
			t.Errorf("in a day, reads have waited for %v, and the backup was listed %d times", waited, n)
		}
	})
}

// The remedy gives up a value only if neither a backup nor an absent member may still have it.
func TestNoDeleteWhileMembersAreAway(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		h, read := runHealer(t, Options{})
		read()
		h.Check(t.Context())
		if all := h.Conditions.All(); len(all) != 1 || len(all[0].Plan) > 0 || !strings.Contains(all[0].Text, "not connected") {
			t.Errorf("got %v", all)
		}
	})
}

func TestParseNote(t *testing.T) {
	for text, want := range map[string][]int64{
		"keelson-suspects-v1: 0 7 9\n": {anywhere, 7, 9},
		"keelson-suspects-v1: -1 x 9":  {9},
		"keelson-suspects-v2: 7":       nil,
		"at most 7 MB":                 nil,
	} {
		if got := parseNote(text); !slices.Equal(got, want) {
			t.Errorf("%q: got %v, want %v", text, got, want)
		}
	}
}

// The released field "command" must not give up a value that may still be saved.
func TestNoSoundCopy(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		h, read := runHealer(t, Options{})
		synctest.Wait()
		h.MembersAway = func() bool { return false }
		read()
		h.Check(t.Context())
		c := h.Conditions.All()[0]
		_, command := c.Released()
		if !strings.Contains(c.Text, "no intact copy") || command != nil || !strings.Contains(c.FullRemedy(), "keelson backup heal --from") {
			t.Errorf("got %#v", c)
		}
	})
}

func TestReplacedDataWarnsForADay(t *testing.T) {
	warning := func(h *Healer) string {
		synctest.Wait()
		for _, c := range h.CheckReplaced(context.Background()) {
			return c.Text
		}
		return ""
	}
	// Each function causes a repair, and returns a part of the warning.
	for name, repair := range map[string]func(*testing.T, *Healer) string{
		"all data": func(t *testing.T, h *Healer) string {
			dirs := datadir.Dirs{DataDir: h.opts.DataDir}
			assert.OK(t, errors.Join(dirs.NoteDamage(time.Now(), "bad page 7"), dirs.SetAside()))
			return "bad page 7"
		},
		"an entry": func(t *testing.T, h *Healer) string {
			h.repairs.counted-- // as if the log had healed an entry
			return "failed its checksum"
		},
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				assert.OK(t, os.Mkdir(datadir.MemberDir(dir), 0o700))
				o := Options{DataDir: dir, Note: File(filepath.Join(dir, "note"))}
				h, _ := runHealer(t, o)
				assert.Equal(t, warning(h), "")
				want, first := repair(t, h), warning(h)
				if !strings.Contains(first, want) || !strings.Contains(first, time.Now().UTC().Format(time.RFC3339)) {
					t.Errorf("the warning is %q", first)
				}
				time.Sleep(condition.ReplacedFor - time.Minute)
				restarted, _ := runHealer(t, o)
				assert.Equal(t, warning(restarted), first)
				time.Sleep(time.Minute)
				assert.Equal(t, warning(restarted), "")
			})
		})
	}
}
