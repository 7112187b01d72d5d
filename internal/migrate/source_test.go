package migrate

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestMemberRefused checks that IgnoreWAL is required if other members or a separate Raft log may have newer data.
// Run detects such a source by its member list, or by the sqlite.Mark that the Raft driver stored with the last batch.
func TestMemberRefused(t *testing.T) {
	f, err := etcdfile.Open(smallFile(t, etcdfile.Meta{Compact: -1}), etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	made := func(initial, wal string) (dir string) {
		t.Helper()
		o := config.Default()
		o.DataDir, o.WALDir = filepath.Join(t.TempDir(), "data"), wal
		if initial != "" {
			o.Name, o.InitialCluster = "a", initial
			if o.AdvertisePeerURLs, err = config.ParseURLs("http://a.invalid:2380"); err != nil {
				t.Fatal(err)
			}
		}
		o.EnsureDefaults()
		if _, err := (restore.Target{Flags: &o, Logger: quiet()}).Restore(t.Context(), restore.Request{From: source.FromFile(f, ""), AsIs: true}); err != nil {
			t.Fatal(err)
		}
		return o.DataDir
	}
	const cluster = "a=http://a.invalid:2380,b=http://b.invalid:2380"
	wal := filepath.Join(t.TempDir(), "wal")
	within, elsewhere, alone, once := made(cluster, ""), made(cluster, wal), made("", ""), made("", "")
	mark(t, once)
	for _, c := range []struct{ dir, wal, refusal, note string }{
		{within, "", "the other members may have newer data", "a member of a cluster"},
		{elsewhere, wal, "the other members may have newer data", "a member of a cluster"},
		{elsewhere, "", "see --wal-dir", "a member of a cluster"},
		{once, "", "see --wal-dir", "without its Raft log"},
		{alone, "", "", ""},
	} {
		var notes []string
		o := Options{
			From: Place{Kind: KeelsonDir, Where: c.dir}, To: Place{Kind: Snapshot, Where: filepath.Join(t.TempDir(), "snapshot")}, WALDir: c.wal,
			Member: config.Default(), Logger: quiet(), Plan: func(p Plan) { notes = p.Notes },
		}
		if c.refusal != "" {
			if _, err := Run(t.Context(), o); !errors.Is(err, etcdfile.ErrBehind) || !strings.Contains(err.Error(), c.refusal) {
				t.Errorf("case %+v: got %v, want etcdfile.ErrBehind with the refusal's text", c, err)
			}
			o.IgnoreWAL = true
		}
		mustRun(t, o)
		if all := strings.Join(notes, "\n"); !strings.Contains(all, c.note) || c.note == "" && strings.Contains(all, "newer data") {
			t.Errorf("%+v: the notes are %q", c, notes)
		}
	}
}

// mark appends a change with a sqlite.Mark, as the Raft driver does.
func mark(t *testing.T, dataDir string) {
	t.Helper()
	path, err := datadir.DatabasePath(dataDir)
	if err != nil {
		t.Fatal(err)
	}
	log, err := sqlite.Open(t.Context(), sqlite.Options{Path: path, Logger: quiet()})
	if err != nil {
		t.Fatal(err)
	}
	end, _ := log.LastMark()
	b := &drivers.Batch{ID: drivers.BatchID{9}, Entries: []drivers.Entry{{Kind: mvcc.KindPut, Meta: append([]byte{50, 0, 0, 1, 0, 1}, "new"...), Value: []byte("x")}}}
	if err := errors.Join(log.AppendAll(t.Context(), end, []sqlite.Marked{{Batch: b, Mark: sqlite.Mark{1}}}), log.Close()); err != nil {
		t.Fatal(err)
	}
}
