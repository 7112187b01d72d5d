package restore

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// The restored log equals the file. An existing log is not touched, and a failed restore leaves no schema.
func TestDatabase(t *testing.T) {
	f := snapshotOf(t, filled(t))
	server := pg.Run(t, pg.Options{})
	schemas := func(want string) {
		t.Helper()
		got, err := server.Query(t.Context(), "SELECT coalesce(string_agg(nspname, ' ' ORDER BY nspname), '') FROM pg_namespace WHERE nspname LIKE 'keelson%'")
		if err != nil || got != want {
			t.Errorf("got %q, %v, want %q", got, err, want)
		}
	}
	o := config.Default()
	o.Datastore = server.URL("postgres")
	lost, err := etcdfile.Open(saved(t, filled(t)), etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	lost.Close() // so that its rows cannot be read
	if _, err := restoreFile(t, lost, &o, 0); err == nil {
		t.Error("a file that cannot be read was restored")
	}
	schemas("")
	summary, err := restoreFile(t, f, &o, 0)
	if err != nil || summary.Revision != f.Meta().Revision || summary.Rows != int64(len(rows(t, f))) {
		t.Errorf("got summary %+v, error %v; want the revision and row count of the file", summary, err)
	}
	schemas("keelson")
	if _, err := restoreFile(t, f, &o, 0); !errors.Is(err, postgres.ErrExists) || !strings.Contains(err.Error(), "--datastore-name") {
		t.Errorf("existing log: got %v, want ErrExists and a remedy", err)
	}
	o.DatastoreName = "keelson_bumped"
	bumped, err := restoreFile(t, f, &o, 50)
	if err != nil || bumped.Revision != summary.Revision+50 {
		t.Errorf("got summary %+v, error %v; want the revision raised by 50", bumped, err)
	}
	schemas("keelson keelson_bumped")
	log, err := postgres.Open(t.Context(), postgres.Options{URL: o.Datastore, Logger: discard()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { log.Close() })
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- log.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		<-done
	})
	s := serve(t, log)
	if h, err := s.HashKV(t.Context(), 0); err != nil || h.Sum != summary.Hash || h.Current != summary.Revision {
		t.Errorf("HashKV = %+v, %v; want the hash and revision of the summary", h, err)
	}
}
