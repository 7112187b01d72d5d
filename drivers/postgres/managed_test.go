package postgres

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// refuseFunction makes a built-in function fail with the given code, in one database.
func refuseFunction(t *testing.T, database, name, params, returns, code string) {
	t.Helper()
	sql := fmt.Sprintf(`ALTER FUNCTION pg_catalog.%[1]s(%[2]s) RENAME TO real_%[1]s;
CREATE FUNCTION pg_catalog.%[1]s(%[2]s) RETURNS %[3]s LANGUAGE plpgsql AS $$ BEGIN RAISE 'refused' USING ERRCODE = '%[4]s'; END $$`, name, params, returns, code)
	if _, err := sharedServer(t).QueryIn(t.Context(), database, sql); err != nil {
		t.Fatal(err)
	}
}

// The log works on a database that refuses the WAL functions, as Aurora does. The refusals may begin while the log is open.
func TestRefusedTimeline(t *testing.T) {
	for _, c := range [][4]string{
		{"pg_current_wal_lsn", "", "pg_lsn", "55000"},
		{"pg_walfile_name", "pg_lsn", "text", "55000"},
		{"pg_walfile_name", "pg_lsn", "text", "0A000"},
	} {
		t.Run(c[0]+" "+c[3], func(t *testing.T) {
			database := fmt.Sprint("managed_", shared.n.Add(1))
			o := Options{URL: pg.Database(t, sharedServer(t), database)}
			loading, scrubbing := open(t, o), open(t, o)
			refuseFunction(t, database, c[0], c[1], c[2], c[3])
			later := open(t, o)
			for i := range 4 {
				put(t, later, byte(i+1))
			}
			load := func(l *running) error {
				_, err := l.Load(t.Context(), false, func([]drivers.Entry) error { return nil })
				return err
			}
			// The logs that were open may fail once.
			_, _ = load(loading), scrubbing.ScrubIn(t.Context(), scrubbing.Epoch(), []int64{1})
			for i, l := range []*running{loading, scrubbing, later} {
				if err := load(l); err != nil {
					t.Errorf("log %d: %v", i, err)
				}
				if err := l.ScrubIn(t.Context(), l.Epoch(), []int64{int64(i + 1)}); err != nil {
					t.Errorf("log %d: %v", i, err)
				}
			}
		})
	}
}

// The driver warns of fsync = off, except on Neon.
func TestFsyncWarning(t *testing.T) {
	for params, want := range map[string]bool{"&neon.timeline_id=": true, "&neon.timeline_id=1": false} {
		var log testlog.Log
		o := place(t)
		o.URL, o.Logger = o.URL+params, slog.New(slog.NewTextHandler(&log, nil))
		open(t, o)
		if got := strings.Contains(log.String(), "can lose acknowledged writes"); got != want {
			t.Errorf("%q: warned: %v, want %v", params, got, want)
		}
	}
}
