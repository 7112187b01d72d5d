package witness

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func begin(t *testing.T) (w Witness, pact string) {
	t.Helper()
	w = Witness{Place: NewDir(t.TempDir()), Cluster: 7, Name: "a"}
	pact, err := w.Begin(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return w, pact
}

func TestClaim(t *testing.T) {
	ctx := t.Context()
	claimBy := func(token string) func(Witness, string) error {
		return func(w Witness, pact string) error {
			_, err := w.Claim(ctx, pact, token)
			return err
		}
	}
	for name, c := range map[string]struct {
		before func(w Witness, pact string) error
		wins   bool
	}{
		"open":        {func(Witness, string) error { return nil }, true},
		"lost answer": {claimBy("own"), true},
		"taken":       {claimBy("other"), false},
		"ended":       {func(w Witness, pact string) error { return w.End(ctx, pact) }, false},
		"emptied":     {func(w Witness, _ string) error { return os.RemoveAll(filepath.Join(w.Place.String(), folder)) }, false},
		"damaged":     {func(w Witness, pact string) error { return w.Place.Create(ctx, w.path(pact, claimed), nil) }, false},
	} {
		w, pact := begin(t)
		if err := c.before(w, pact); err != nil {
			t.Fatal(err)
		}
		if s, err := w.Claim(ctx, pact, "own"); err != nil || s.WonBy("own") != c.wins || s.Open() {
			t.Errorf("%s: got %+v, %v", name, s, err)
		}
	}
}

func TestPactIsNoPath(t *testing.T) {
	w, pact := begin(t)
	if err := w.End(t.Context(), pact+"/other"); err == nil {
		t.Error("an ID with a slash is accepted")
	}
}

// overwriting stores every object, and then returns its answer.
type overwriting struct {
	destination.Target
	answer error
	data   []byte
}

func (o *overwriting) CreateObject(_ context.Context, _ string, data []byte) error {
	o.data = data
	return o.answer
}

func (o *overwriting) ReadSmallObject(context.Context, string, int64) ([]byte, error) {
	return o.data, nil
}

func TestProbe(t *testing.T) {
	sound := NewDir(t.TempDir())
	for i, c := range []struct {
		place *Place
		want  error
	}{
		{sound, nil},
		{sound, nil},
		{NewBucket(&overwriting{}), ErrUnfit},
		{NewBucket(&overwriting{answer: fs.ErrExist}), ErrUnfit},
		{NewBucket(&overwriting{answer: errors.ErrUnsupported}), ErrUnfit},
		{NewBucket(&overwriting{answer: fs.ErrPermission}), fs.ErrPermission},
	} {
		if err := Probe(t.Context(), c.place); !errors.Is(err, c.want) {
			t.Errorf("case %d: got %v, want %v", i, err, c.want)
		}
	}
}

func TestPactsOfOneCluster(t *testing.T) {
	last := strings.Repeat("Z", 26) // in any listing
	newest := oldcopy.Stage{
		At: lineage.Adopt(1, 5).Point(), Revision: 6, Changes: 4, Forks: []uint64{math.MaxUint64},
		Ordered: true, Index: 9, Remembers: []oldcopy.Memory{{ID: strings.Repeat("A", 26), Token: strings.Repeat("T", 26)}},
	}
	isNewest := func(p oldcopy.Pact) bool {
		return reflect.DeepEqual(p, oldcopy.Pact{ID: last, Known: true, Begin: newest})
	}
	for _, place := range []*Place{NewDir(t.TempDir()), NewBucket(destination.NewWriteDir(t.TempDir()))} {
		w := Witness{Place: place, Cluster: 7, Stage: oldcopy.Stage{At: newest.At}}
		for range 2 * sampledPacts {
			pact, err := w.Begin(t.Context())
			if err = errors.Join(err, w.End(t.Context(), pact)); err != nil {
				t.Fatal(err)
			}
		}
		w.Stage = newest
		if err := errors.Join(w.create(t.Context(), last, begun, record{Says: "x"}), place.Create(t.Context(), w.folder()+".DS_Store", nil)); err != nil {
			t.Fatal(err)
		}
		if got, err := w.Sample(t.Context()); err != nil || len(got) != sampledPacts || !slices.ContainsFunc(got, isNewest) {
			t.Errorf("%T: got %v, %v, want a sample with the newest pact", place, got, err)
		}
		all, err := w.All(t.Context(), nil)
		if err != nil || len(all) != 2*sampledPacts+1 {
			t.Fatalf("%T: got %d of all pacts, %v", place, len(all), err)
		}
		for i := range all {
			all[i].Claimant = "remembered"
		}
		again, err := w.All(t.Context(), all)
		if again = slices.DeleteFunc(again, func(p oldcopy.Pact) bool { return p.Claimant != "" }); err != nil || len(again) != 1 || !isNewest(again[0]) {
			t.Errorf("%T: the second call has read %v, %v; want only the pact that has not ended", place, again, err)
		}
		for _, number := range []int{ended, begun} {
			pact := map[int]string{ended: last, begun: strings.Repeat("Y", 26)}[number]
			if err := place.Create(t.Context(), w.path(pact, number), []byte("<html>")); err != nil {
				t.Fatal(err)
			}
			if _, err := w.All(t.Context(), nil); err == nil || !strings.Contains(err.Error(), pact) {
				t.Errorf("%T: a damaged record %d gives the error %v", place, number, err)
			}
		}
		if got, err := (Witness{Place: place, Cluster: 8}).Sample(t.Context()); err != nil || got != nil {
			t.Errorf("%T: another cluster gets %v, %v", place, got, err)
		}
	}
	if _, err := (Witness{Place: NewDir(filepath.Join(t.TempDir(), "unmounted"))}).Sample(t.Context()); err == nil {
		t.Error("a missing directory counts as an empty one")
	}
}

// The largest record must fit, and the decoder of release 0.5 must find its own fields in it.
func TestReleaseReadsARecord(t *testing.T) {
	type released struct {
		Says, By, Token, At string
		Revision            int64
		Changes             int
		Forks               []uint64
	}
	w := Witness{Place: NewDir(t.TempDir()), Name: strings.Repeat("<", 300), Stage: oldcopy.Stage{
		At: lineage.Adopt(math.MaxUint64, 5).Point(), Revision: 6, Changes: 4, Forks: slices.Repeat([]uint64{math.MaxUint64}, 32), Ordered: true, Index: 9,
	}}
	old := slices.Repeat([]oldcopy.Memory{{ID: strings.Repeat("A", 64), Token: strings.Repeat("T", 64)}}, 16)
	old[15].Token = strings.Repeat("T", MaxRecord)
	pact, err := w.Begin(t.Context(), old...)
	data, failed := w.Place.Read(t.Context(), w.path(pact, begun))
	var got released
	if err = errors.Join(err, failed, json.Unmarshal(data, &got)); err != nil {
		t.Fatal(err)
	}
	want := released{Says: "both members have all writes", By: w.Name[:256], At: w.Stage.At.String(), Revision: 6, Changes: 4, Forks: w.Stage.Forks}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestRecordsOfOtherReleases(t *testing.T) {
	at := lineage.Adopt(1, 5).Point()
	stage := `,"at":"` + at.String() + `","revision":6,"changes":2`
	for name, c := range map[string]struct {
		fields string
		want   oldcopy.Stage
	}{
		"0.4":             {"", oldcopy.Stage{}},
		"0.5":             {stage, oldcopy.Stage{At: at, Revision: 6, Changes: 2}},
		"this one":        {stage + `,"order":{"version":1,"index":7}`, oldcopy.Stage{At: at, Revision: 6, Changes: 2, Ordered: true, Index: 7}},
		"a later version": {stage + `,"order":{"version":2,"index":7}`, oldcopy.Stage{At: at, Revision: 6, Changes: 2}},
		"another shape":   {stage + `,"order":[2]`, oldcopy.Stage{At: at, Revision: 6, Changes: 2}},
	} {
		w, pact := Witness{Place: NewDir(t.TempDir())}, strings.Repeat("A", 26)
		err := w.Place.Create(t.Context(), w.path(pact, begun), []byte(`{"says":"x","by":"a"`+c.fields+"}\n"))
		got, failed := w.Look(t.Context(), pact)
		if err = errors.Join(err, failed); err != nil || !got.Open() || !reflect.DeepEqual(got.Begin, c.want) {
			t.Errorf("%s: got %+v, %v, want an open pact with %+v", name, got, err, c.want)
		}
	}
}

// hangingBucket never answers a read of one pact.
type hangingBucket struct {
	destination.Target
	pact    string
	release <-chan struct{}
}

func (b hangingBucket) ReadSmallObject(ctx context.Context, name string, limit int64) ([]byte, error) {
	if strings.Contains(name, b.pact) {
		<-b.release
	}
	return b.Target.ReadSmallObject(ctx, name, limit)
}

func TestListingThatHangsHoldsUpNoClaim(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		dir := NewDir(t.TempDir())
		old, err := Witness{Place: dir}.Begin(t.Context())
		w := Witness{Place: NewBucket(hangingBucket{dir.target, old, t.Context().Done()})}
		pact, failed := w.Begin(t.Context())
		if err = errors.Join(err, failed); err != nil {
			t.Fatal(err)
		}
		for range maxCalls {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			if _, err := w.Sample(ctx); err == nil {
				t.Error("the listing does not hang")
			}
			cancel()
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if p, err := w.Claim(ctx, pact, "T"); err != nil || !p.WonBy("T") {
			t.Errorf("got %+v, %v; want that the claim wins", p, err)
		}
	})
}

func TestHangingCallsAreBounded(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		d, repaired := NewDir(t.TempDir()), make(chan struct{})
		var stuck atomic.Int32
		for range 2 * maxCalls {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := run(ctx, d.running, func() ([]byte, error) {
				stuck.Add(1)
				<-repaired
				return nil, nil
			})
			cancel()
			assert.Equal(t, errors.Is(err, context.DeadlineExceeded), true)
		}
		if n := stuck.Load(); n != maxCalls {
			t.Errorf("%d calls hang, want %d", n, maxCalls)
		}
		close(repaired)
		assert.OK(t, d.Create(t.Context(), "1", nil))
	})
}
