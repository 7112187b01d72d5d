package postgres

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// A read that a pooler sends to a standby fails. It never returns the standby's state, not even an empty result.
func TestReadsProveThePrimary(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	ctx, primary := t.Context(), pg.Run(t, pg.Options{})
	o := Options{URL: primary.URL("postgres"), Logger: slog.New(slog.DiscardHandler), Patience: time.Millisecond}
	writer := open(t, Options{URL: o.URL})
	first := put(t, writer, 1)
	balancer := pg.NewBalancer(t, primary)
	last := put(t, writer, 2)

	o.dial = balancer.Dial
	l, err := Open(ctx, o)
	assert.OK(t, err)
	defer l.Close()

	discard := func([]drivers.Entry) error { return nil }
	balancer.Divert(l.quoted)
	for name, read := range map[string]func() error{
		"ReadIndex":    func() error { _, err := l.ReadIndex(ctx); return err },
		"Follow":       func() error { _, err := l.after(ctx, last); return classify(err) },
		"Scan":         func() error { return l.Scan(ctx, drivers.ScanOptions{}, discard) },
		"Load":         func() error { _, err := l.Load(ctx, true, discard); return err },
		"an old value": func() error { return l.Values(ctx, []int64{first.Position}, make([][]byte, 1)) },
		"a new value":  func() error { return l.Values(ctx, []int64{last.Position}, make([][]byte, 1)) },
		"Suspects":     func() error { _, err := l.Suspects(ctx); return err },
		"Check":        func() error { return l.Check(ctx, func(string) {}) },
		"Open":         func() error { return openAndClose(ctx, o) },
	} {
		if err := read(); !errors.Is(err, drivers.ErrReadOnly) {
			t.Errorf("%s: got %v, want ErrReadOnly", name, err)
		}
	}
	balancer.Divert("pg_namespace")
	if _, err := Exists(ctx, o); !errors.Is(classify(err), drivers.ErrReadOnly) {
		t.Errorf("Exists: got %v, want ErrReadOnly", err)
	}

	// An inspection may ask for the standby, but must not get there from the primary.
	balancer.Divert(l.quoted)
	o.ReadOnly = true
	if err := openAndClose(ctx, o); !errors.Is(err, drivers.ErrReadOnly) {
		t.Errorf("an inspection of the primary: got %v, want ErrReadOnly", err)
	}
	assert.Equal(t, end(t, open(t, Options{URL: balancer.Standby.URL("postgres"), ReadOnly: true})), first)
}

func openAndClose(ctx context.Context, o Options) error {
	l, err := Open(ctx, o)
	if err != nil {
		return err
	}
	return l.Close()
}
