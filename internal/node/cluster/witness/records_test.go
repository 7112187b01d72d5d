package witness

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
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
