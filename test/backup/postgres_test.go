package backup

import (
	"testing"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// TestPostgres runs two servers on one database. Only the server that does the housekeeping (the keeper) may make backups.
// When that server stops, the other one must take over the backups.
func TestPostgres(t *testing.T) {
	database, err := pg.Start(t.Context(), pg.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := database.Close(); err != nil {
			t.Error(err)
		}
	})
	p := directory(t)
	o := launch.Options{Flags: append(p.flags, "--backup-schedule=@every 1s", "--datastore="+database.URL("postgres"))}
	first := start(t, o)
	await.Until(t, "two backups by the first server", func() bool { return first.metric(t, made) >= 2 })
	second := start(t, o)
	before := first.metric(t, made)
	await.Until(t, "two more backups", func() bool { return first.metric(t, made) >= before+2 })
	if n := second.metric(t, made); n > 0 {
		t.Errorf("the second server made %v backups, want 0", n)
	}
	stop := load(t, first)
	await.Until(t, "more backups under load", func() bool { return first.metric(t, made) >= before+4 })
	stop()
	if err := first.Stop(); err != nil {
		t.Fatal(err)
	}
	await.Until(t, "two backups by the second server", func() bool { return second.metric(t, made) >= 2 })
	all := p.validBackups(t)
	for _, b := range all {
		if b.Cluster != all[0].Cluster {
			t.Errorf("%+v and %+v have different cluster IDs", all[0], b)
		}
	}
	p.checkRestore(t, second, all[len(all)-1])
}
