package postgres

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func setReadOnly(t *testing.T, s *pg.Server, value string) {
	t.Helper()
	assert.OK(t, s.Set(await.Context(t), "default_transaction_read_only", value))
}

// A read-only primary gets no data, and serves reads: on the old connections, on new ones, and to a log that opens later.
func TestReadOnlyPrimary(t *testing.T) {
	slow.Test(t)
	s, ctx, f := pg.Run(t, pg.Options{}), await.Context(t), new(faults)
	o := Options{URL: s.URL("postgres"), dial: f.dial}
	l := open(t, o)
	last := put(t, l, 1)
	f.arm(fault{at: atCommit})
	if err := l.Append(ctx, last, batch(2)); !errors.Is(err, drivers.ErrUncertain) {
		t.Fatalf("got %v, want an unknown outcome, which a read must resolve", err)
	}
	setReadOnly(t, s, "on")
	onlyReads := func(l *running) {
		t.Helper()
		assert.Equal(t, end(t, l), last)
		_, held := l.Hold(ctx)
		for _, err := range []error{l.Append(ctx, last, batch(3)), held, l.SetSuspects(ctx, "1")} {
			if !errors.Is(err, drivers.ErrReadOnly) {
				t.Fatalf("a write returned %v, want ErrReadOnly", err)
			}
		}
		assert.OK(t, l.Values(ctx, []int64{1}, make([][]byte, 1)))
		alive, err := l.Announce(ctx, drivers.Server{ID: 1, Instance: drivers.BatchID{1}, Info: []byte("a")})
		assert.OK(t, err)
		assert.Equal(t, len(alive), 1)
		_, err = l.Obstacle(ctx)
		assert.Fails(t, err, "default_transaction_read_only")
	}
	onlyReads(l)
	assert.OK(t, s.Restart(ctx))
	onlyReads(l)
	onlyReads(open(t, o))
	onlyReads(open(t, Options{Database: host(t, Options{URL: o.URL, Logger: l.logger}), Name: defaultName}))
	setReadOnly(t, s, "off")
	put(t, l, 4)
}

// A session keeps the setting of its role. So the log must renew its sessions to notice the end, but not for each refused write.
func TestReadOnlyRole(t *testing.T) {
	slow.Test(t)
	s, ctx := pg.Run(t, pg.Options{}), await.Context(t)
	o := Options{URL: s.URL("postgres")}
	last := put(t, open(t, o), 1)
	_, err := s.Query(ctx, "ALTER ROLE postgres SET default_transaction_read_only = on")
	assert.OK(t, err)
	l := open(t, o)
	const writes = 200
	for range writes {
		assert.Fails(t, l.Append(ctx, last, batch(2)), "read-only")
	}
	if n := l.pool.Stat().NewConnsCount(); n > writes/4 {
		t.Errorf("%d refused writes opened %d connections", writes, n)
	}
	_, err = s.Query(ctx, "BEGIN READ WRITE; ALTER ROLE postgres RESET default_transaction_read_only; COMMIT")
	assert.OK(t, err)
	await.Success(t, "a write", func(ctx context.Context) error { return l.Append(ctx, last, batch(2)) })
}

// Among several hosts, a read-only server may be an old primary that was fenced off. Its data would be stale.
func TestReadOnlyAmongHosts(t *testing.T) {
	slow.Test(t)
	old, ctx := pg.Run(t, pg.Options{}), await.Context(t)
	put(t, open(t, Options{URL: old.URL("postgres")}), 1)
	next, err := old.Standby(ctx)
	assert.OK(t, err)
	defer next.Close()
	setReadOnly(t, old, "on")
	_, err = next.Query(ctx, "SELECT pg_promote()")
	assert.OK(t, err)
	put(t, open(t, Options{URL: strings.Replace(old.URL("postgres"), old.Address(), old.Address()+","+next.Address(), 1)}), 2)
	assert.Fails(t, openAndClose(ctx, Options{URL: old.URL("postgres") + "&target_session_attrs=read-write", Patience: 1}), "read-only")
}
