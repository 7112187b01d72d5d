package witness

import (
	"context"
	"errors"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/storage/lineage"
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
	Place
	answer error
	data   []byte
}

func (o *overwriting) Create(_ context.Context, _ string, data []byte) error {
	o.data = data
	return o.answer
}

func (o *overwriting) Read(context.Context, string) ([]byte, error) { return o.data, nil }

func TestProbe(t *testing.T) {
	sound := NewDir(t.TempDir())
	for i, c := range []struct {
		place Place
		want  error
	}{
		{sound, nil},
		{sound, nil},
		{&overwriting{}, ErrUnfit},
		{&overwriting{answer: fs.ErrExist}, ErrUnfit},
		{&overwriting{answer: errors.ErrUnsupported}, ErrUnfit},
		{&overwriting{answer: fs.ErrPermission}, fs.ErrPermission},
	} {
		if err := Probe(t.Context(), c.place); !errors.Is(err, c.want) {
			t.Errorf("case %d: got %v, want %v", i, err, c.want)
		}
	}
}

// dirBucket is a bucket whose objects are the files of a directory.
type dirBucket struct{ *Dir }

func (b dirBucket) CreateObject(ctx context.Context, name string, data []byte) error {
	return b.Create(ctx, name, data)
}

func (b dirBucket) ReadSmallObject(ctx context.Context, name string, _ int64) ([]byte, error) {
	return b.Read(ctx, name)
}

func (b dirBucket) ListObjects(_ context.Context, prefix string, fn func(string, int64)) error {
	return fs.WalkDir(os.DirFS(b.root), ".", func(name string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() && strings.HasPrefix(name, prefix) {
			fn(name, 0)
		}
		return err
	})
}

func TestStagesOfOneCluster(t *testing.T) {
	last := strings.Repeat("Z", 26) // in any listing
	newest := Stage{Unended: last, At: lineage.Adopt(1, 5).Point(), Revision: 6, Changes: 4, Forks: []uint64{math.MaxUint64}}
	isNewest := func(s Stage) bool { return reflect.DeepEqual(s, newest) }
	for _, place := range []Place{NewDir(t.TempDir()), NewBucket(dirBucket{NewDir(t.TempDir())})} {
		w := Witness{Place: place, Cluster: 7, Stage: Stage{At: newest.At}}
		for range 2 * sampledPacts {
			pact, err := w.Begin(t.Context())
			if err = errors.Join(err, w.End(t.Context(), pact)); err != nil {
				t.Fatal(err)
			}
		}
		w.Stage = newest
		if err := errors.Join(w.create(t.Context(), last, begun, record{}), place.Create(t.Context(), w.folder()+".DS_Store", nil)); err != nil {
			t.Fatal(err)
		}
		if got, err := w.Stages(t.Context(), ""); err != nil || !slices.ContainsFunc(got, isNewest) {
			t.Errorf("%T: got %v, %v, want the newest pact among them", place, got, err)
		}
		if got, err := w.Stages(t.Context(), last); err != nil || len(got) != 2*sampledPacts || slices.ContainsFunc(got, isNewest) {
			t.Errorf("%T: got %v, %v, want two records of each sampled pact, and not the newest", place, got, err)
		}
		if got, err := (Witness{Place: place, Cluster: 8}).Stages(t.Context(), ""); err != nil || got != nil {
			t.Errorf("%T: another cluster gets %v, %v", place, got, err)
		}
	}
	if _, err := (Witness{Place: NewDir(filepath.Join(t.TempDir(), "unmounted"))}).Stages(t.Context(), ""); err == nil {
		t.Error("a missing directory counts as an empty one")
	}
}
