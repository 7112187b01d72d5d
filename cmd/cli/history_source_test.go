package cli

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// handmadeBackup writes a continuous backup of a stopped server, with bases where the test wants them.
type handmadeBackup struct {
	dir        string
	timeline   int64
	recipients []age.Recipient
	// bases are the revisions that get a base. The backup begins with the first.
	bases []int64
}

// handmadeTime is the time that a handmadeBackup gives to a revision.
func handmadeTime(revision int64) time.Time {
	return time.Date(2020, 1, 1, 0, int(revision), 0, 0, time.UTC)
}

// write makes one log object for each batch.
func (h handmadeBackup) write(t *testing.T, dataDir string) {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	log := openStore(t, dataDir)
	defer log.Close()
	var all []drivers.Entry
	check(log.Scan(t.Context(), drivers.ScanOptions{Values: true, Times: true}, func(entries []drivers.Entry) error {
		all = append(all, entries...)
		return nil
	}))
	timeline := archive.TimelineID{Number: max(h.timeline, 1), Tag: 1}
	put := func(p *archive.Packer, object func([]*archive.Piece) *archive.Object) {
		piece, err := p.Pack(0)
		check(err)
		o := object([]*archive.Piece{piece})
		check(destination.NewReadDir(h.dir).PutObject(t.Context(), o.Name(), archive.Encode(o, []*archive.Piece{piece})))
	}
	ix, bases := mvcc.NewIndex(), h.bases
	for rest := all; len(rest) > 0; {
		n := 1 + slices.IndexFunc(rest, func(e drivers.Entry) bool { return e.Written != 0 })
		b, before := ix.Edit(false), ix
		check(b.Load(rest[:n]))
		ix = b.Index(drivers.End{Position: rest[n-1].Position, Batch: drivers.BatchID{1, byte(len(rest)), byte(len(rest) >> 8)}})
		if len(bases) < len(h.bases) {
			p := archive.NewPacker(h.recipients)
			p.Begin(before.End, before.Rev)
			check(p.Add(&drivers.Batch{ID: ix.End.Batch, Time: handmadeTime(ix.Rev), Entries: rest[:n]}))
			put(p, func(pieces []*archive.Piece) *archive.Object { return archive.NewLog(1, timeline, 0, pieces) })
		}
		if rest = rest[n:]; len(bases) == 0 || bases[0] != ix.Rev {
			continue
		}
		bases = bases[1:]
		p := archive.NewPacker(h.recipients)
		r := mvcc.NewRestorer(ix.Rev, func(e drivers.Entry) error {
			return p.Add(&drivers.Batch{Time: handmadeTime(ix.Rev), Entries: []drivers.Entry{e}})
		})
		for key, k := range ix.InLogOrder() {
			check(r.Put(key, k, all[k.Position-1].Value))
		}
		check(r.Finish(ix.Metadata()))
		put(p, func([]*archive.Piece) *archive.Object {
			return &archive.Object{Store: 1, Timeline: timeline, Kind: archive.KindBase, Final: true, Range: archive.Range{To: ix.End, ToRev: ix.Rev, Latest: handmadeTime(ix.Rev).UnixMilli()}}
		})
	}
}

// fillHistory makes the revisions 2 to 13.
func fillHistory(t *testing.T, environ []string) {
	t.Helper()
	mustRun(t, environ,
		"put /registry/namespaces/shop 1", "put /registry/pods/shop/a 1", "put /registry/pods/shop/b 1", "put /registry/pods/other/a 1",
		"put /registry/pods/shop/a 2", "put /else 1", "put /registry/pods/shop/b 2", "put /registry/pods/shop/a 3",
		"del /registry/pods/ --prefix", "put /registry/pods/shop/a 4", "del /registry/namespaces/shop", "put /else 2")
}

var anyTime = regexp.MustCompile(`\d{4}-\d\d-\d\dT[\d:.]+Z|time unknown`)

// TestHistoryOfSources checks that a backup with several bases, and a snapshot, give the same answers as the server.
func TestHistoryOfSources(t *testing.T) {
	slow.Test(t)
	dataDir, dir, snapshot := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "snapshot.db")
	endpoint, stop := serveDir(t, dataDir)
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	fillHistory(t, environ)
	mustRun(t, environ, "snapshot save "+snapshot)
	want := map[string]output{}
	for i, keys := range []string{"/", "--namespace shop", "/registry/pods/shop/a --exact", "/ --exclude /registry/pods/s --exclude /e", "/nothing"} {
		for j, format := range []string{"", "-w yaml --newest-first", "-w json", "--diff"} {
			for k, bounds := range []string{"", "--since 5", "--since 7 --until 10", "--until 4", "--limit 2", "--limit 5", "--limit 99", "--limit 3 --since 6", "--limit 2 --until 10"} {
				if (i+j+k)%3 != 0 {
					continue // a third of the combinations has every pair
				}
				args := strings.Join([]string{"history", keys, format, bounds}, " ")
				want[args] = run(t, environ, strings.Fields(args)...)
			}
		}
	}
	stop()
	handmadeBackup{dir: dir, bases: []int64{1, 5, 6, 10}}.write(t, dataDir)
	for args, want := range want {
		for _, source := range []string{"--from=" + dir, "--from=" + snapshot} {
			got := run(t, environ, append(strings.Fields(args), source)...)
			if got.code != 0 || want.code != 0 || anyTime.ReplaceAllString(got.stdout, "") != anyTime.ReplaceAllString(want.stdout, "") {
				t.Fatalf("%s %s:\n%+v\nwant\n%+v", args, source, got, want)
			}
		}
	}
}

// TestHistoryOfACutBackup checks the times, what is said about older history, and which objects a question needs.
func TestHistoryOfACutBackup(t *testing.T) {
	dataDir, dir := t.TempDir(), t.TempDir()
	endpoint, stop := serveDir(t, dataDir)
	fillHistory(t, []string{"ETCDCTL_ENDPOINTS=" + endpoint})
	stop()
	handmadeBackup{dir: dir, timeline: 1, bases: []int64{1}}.write(t, dataDir)
	handmadeBackup{dir: dir, timeline: 2, bases: []int64{7, 9, 11}}.write(t, dataDir)
	history := func(args string) output {
		return run(t, nil, strings.Fields("history /registry/pods/shop/a --exact --from "+dir+" "+args)...)
	}
	const (
		inBase = "6  time unknown  changed  /registry/pods/shop/a\n"
		nine   = "9  2020-01-01T00:09:00.000Z  changed  /registry/pods/shop/a\n"
		ten    = "10  2020-01-01T00:10:00.000Z  deleted  /registry/pods/shop/a\n"
		eleven = "11  2020-01-01T00:11:00.000Z  created  /registry/pods/shop/a\n"
	)
	older := "--timeline " + archive.TimelineID{Number: 1, Tag: 1}.String() + " --until 13 shows"
	for args, want := range map[string]output{
		"":                             {0, inBase + nine + ten + eleven, "without a time or a user.\n" + older},
		"--since 2020-01-01T00:01:00Z": {0, nine + ten + eleven, "The history is cut there"},
		"--since 2020-01-01T00:09:30Z": {0, ten + eleven, "has all changes after revision 7 "},
		"--since 2020-01-01T00:09:30Z --until 2020-01-01T00:10:30Z": {0, ten, ""},
		"--since 2020-01-02T00:00:00Z":                              {0, "", ""},
		"--timeline 1 --since 5 --limit 1":                          {0, "6  2020-01-01T00:06:00.000Z  changed  /registry/pods/shop/a\n", ""},
		"--since 14":                                                {1, "", "the backup does not have revision 14"},
		"--until 2019-01-01":                                        {1, "", "the nearest whole moment is revision 1 "},
	} {
		if got := history(args); got.code != want.code || got.stdout != want.stdout || !strings.Contains(got.stderr, want.stderr) {
			t.Errorf("%s: got %+v, want %+v", args, got, want)
		}
	}
	// Spoil the oldest stretch of the newest timeline.
	c, err := archive.List(t.Context(), destination.NewReadDir(dir))
	if err != nil {
		t.Fatal(err)
	}
	spoilt := c.Stores[0].Timelines[0].Spans[0].Logs[0]
	if err := os.WriteFile(filepath.Join(dir, spoilt.Name()), make([]byte, spoilt.Size), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, args := range []string{"--limit 2", "--since 9", "--since 9 --diff", "--limit 2 --diff", "--limit 2 --newest-first"} {
		if got := history(args); got.code != 0 || !strings.Contains(got.stdout, ten) {
			t.Errorf("%s: got %+v, want an answer without the spoilt object", args, got)
		}
	}
	if got := history("--limit 3"); got.code != 1 || !strings.Contains(got.stderr, spoilt.Name()) {
		t.Errorf("got %+v, want an error that names the spoilt object", got)
	}
}

func TestUndoSourceUsage(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	sources := strings.NewReplacer("FILE", snapshotFile(t, 3, plain()), "DIR", backupOfThreeKeys(t))
	for args, want := range map[string]string{
		"history a --from=":                            "--from must not be empty",
		"history a --from FILE --since 1h":             "a snapshot has no times",
		"history a --from FILE --endpoints e":          "--endpoints is for a running server",
		"history a --timeline 1":                       "give --from",
		"history a --from DIR --skip-hash-check":       "is for a snapshot",
		"rewind a --to 5 --backup-identity-file f":     "give --from",
		"rewind a --to 5 --other-store":                "--other-store needs",
		"rewind a --from DIR":                          "--to is required",
		"rewind a --to 2020-01-01 --from FILE":         "a snapshot has no times",
		"rewind a --to 21d --from DIR --apply":         "--apply needs a revision or a time",
		"rewind a --to 5 --from FILE --backup-store 1": "--backup-store",
	} {
		if got := run(t, environ, strings.Fields(sources.Replace(args))...); got.code != 2 || !strings.Contains(got.stderr, want) {
			t.Errorf("%s: got %+v, want a usage error with %q", args, got, want)
		}
	}
}

// TestServerVariablesChooseNoSource checks that a shell with the server's variables still reads the server's history.
func TestServerVariablesChooseNoSource(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	mustRun(t, environ, "put /a 1", "del /a")
	for _, args := range []string{"history /a", "rewind /a --to 2"} {
		want := run(t, environ, strings.Fields(args)...)
		got := run(t, append(environ, "KEELSON_BACKUP_TO="+t.TempDir(), "KEELSON_BACKUP_STORE=1", "KEELSON_BACKUP_IDENTITY_FILE=missing"), strings.Fields(args)...)
		if got != want || got.code != 0 {
			t.Errorf("%s: got %+v, want %+v", args, got, want)
		}
	}
}
