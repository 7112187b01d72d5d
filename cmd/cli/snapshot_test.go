package cli

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// snapshotFile makes a snapshot of n keys, each at a revision of its own.
func snapshotFile(t *testing.T, n int, meta *etcdfile.Meta) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "snapshot.db")
	w, err := etcdfile.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	for i := range n {
		rev := int64(i + 2)
		kv := mvcc.AppendKeyValue(nil, fmt.Sprintf("key%04d", i), &mvcc.Version{Main: rev, Create: rev, Count: 1}, []byte(strings.Repeat("v", 100)))
		if err := w.Add(etcdfile.Row{Revision: etcdfile.Revision{Main: rev}, KeyValue: kv}); err != nil {
			t.Fatal(err)
		}
	}
	meta.Version = etcdfile.StorageVersion
	if err := errors.Join(w.Finish(meta), w.Close(), etcdfile.AppendHash(path)); err != nil {
		t.Fatal(err)
	}
	return path
}

func plain() *etcdfile.Meta { return &etcdfile.Meta{Compact: -1} }

// withoutHash returns a copy of a snapshot without its sha256. The copy resembles an etcd member's database file, which has no hash.
func withoutHash(t *testing.T, path string) string {
	t.Helper()
	b := contents(t, path)
	return tempFile(t, b[:len(b)-etcdfile.HashSize])
}

func contents(t *testing.T, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func tempFile(t *testing.T, b []byte) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, b, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestSnapshotStatus(t *testing.T) {
	path := snapshotFile(t, 30, plain())
	f, err := etcdfile.Open(path, etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	want, err := f.Status()
	if err != nil {
		t.Fatal(err)
	}
	size := display.Bytes(want.TotalSize)
	line := fmt.Sprintf("%x, 31, 30, %s, 3.6.0\n", want.Hash, size)
	for _, args := range [][]string{{path}, {"-w", "simple", path}, {path, "--write-out=simple"}} {
		if o := run(t, nil, append([]string{"snapshot", "status"}, args...)...); o.code != 0 || o.stdout != line || o.stderr != "" {
			t.Errorf("%v: got %+v, want only the status line", args, o)
		}
	}
	if o := run(t, nil, "snapshot", "status", withoutHash(t, path)); o.stdout != line {
		t.Errorf("without its sha256: %+v", o)
	}
	o := run(t, nil, "snapshot", "status", path, "-w", "fields")
	if o.stdout != fmt.Sprintf("\"Hash\" : %d\n\"Revision\" : 31\n\"Keys\" : 30\n\"Size\" : %d\n\"Version\" : 3.6.0\n", want.Hash, want.TotalSize) {
		t.Errorf("unexpected result: %+v", o)
	}
	o = run(t, nil, "snapshot", "status", path, "-w", "json")
	var got etcdfile.Status
	if err := json.Unmarshal([]byte(o.stdout), &got); err != nil || got != want {
		t.Errorf("output %+v (error %v) decodes to the wrong status %+v", o, err, got)
	}
	o = run(t, nil, "snapshot", "status", path, "-w", "table")
	if lines := strings.Split(o.stdout, "\n"); len(lines) != 6 || !strings.Contains(lines[1], "│ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │") ||
		!strings.Contains(lines[3], "│       31 │         30 │") {
		t.Errorf("want a table with revision 31 and 30 keys, got:\n%s", o.stdout)
	}
	altered := contents(t, path)
	altered[len(altered)/2] ^= 4
	for text, args := range map[string][]string{"altered": {tempFile(t, altered)}, "no such file": {path + "x"}, "not a file": {t.TempDir()}} {
		if o := run(t, nil, append([]string{"snapshot", "status"}, args...)...); o.code != 1 || o.stdout != "" || !strings.Contains(o.stderr, text) {
			t.Errorf("want %q: %+v", text, o)
		}
	}
}

// TestSnapshotGzip checks that gzip files are accepted under any name, and that truncation is reported.
func TestSnapshotGzip(t *testing.T) {
	path := snapshotFile(t, 30, plain())
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	if _, err := w.Write(contents(t, path)); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	packed := tempFile(t, b.Bytes())
	want := run(t, nil, "snapshot", "status", path)
	if o := run(t, nil, "snapshot", "status", packed); o.code != 0 || o.stdout != want.stdout {
		t.Errorf("%+v, want %+v", o, want)
	}
	dir := filepath.Join(t.TempDir(), "data")
	if o := run(t, nil, "snapshot", "restore", packed, "--data-dir", dir); o.code != 0 || !strings.Contains(o.stdout, "revision 31, never compacted, 30 keys") {
		t.Errorf("unexpected result: %+v", o)
	}
	if o := run(t, nil, "migrate", "--from", packed, "--to", "dir:"+dir+"2"); o.code != 0 {
		t.Errorf("got %+v, want exit code 0", o)
	}
	for _, c := range []struct {
		content []byte
		words   string
	}{
		{b.Bytes()[:b.Len()/2], "a gzip file that was cut off"},
		{[]byte("\x28\xb5\x2f\xfd…"), "expected a snapshot of etcd"},
	} {
		file := tempFile(t, c.content)
		for _, args := range [][]string{{"snapshot", "status", file}, {"snapshot", "restore", file, "--data-dir", dir + "3"}, {"migrate", "--from", file, "--to", "dir:" + dir + "3"}} {
			if o := run(t, nil, args...); o.code != 1 || !strings.Contains(o.stderr, c.words) {
				t.Errorf("%v: want %q: %+v", args, c.words, o)
			}
		}
	}
}

func TestFormatBytes(t *testing.T) {
	for n, want := range map[int64]string{0: "0 B", 9: "9 B", 10: "10 B", 999: "999 B", 1000: "1.0 kB", 1540: "1.5 kB", 20480: "20 kB", 20971520: "21 MB", 9_950_000_000: "10 GB"} {
		if got := display.Bytes(n); got != want {
			t.Errorf("%d: %q, want %q", n, got, want)
		}
	}
}

func TestSnapshotUsage(t *testing.T) {
	for _, name := range []string{"save", "status", "restore"} {
		for _, args := range [][]string{{}, {"a", "b"}, {"--nonsense", "a"}} {
			if o := run(t, nil, append([]string{"snapshot", name}, args...)...); o.code != 2 || o.stdout != "" || !strings.Contains(o.stderr, "keelson snapshot "+name+" --help") {
				t.Errorf("%s %v: got %+v, want a usage error", name, args, o)
			}
		}
	}
	path := snapshotFile(t, 1, plain())
	for text, args := range map[string][]string{
		"unknown command 'keelson snapshot load'": {"load"},
		"the FILE is missing":                     {"status"},
		"unknown format":                          {"status", path, "-w", "xml"},
		"--mark-compacted required":               {"restore", path, "--bump-revision", "5"},
		"disallowed":                              {"restore", path, "--mark-compacted"},
		"too large":                               {"restore", path, "--mark-compacted", "--bump-revision", "9223372036854775807"},
		"cannot be used together":                 {"restore", path, "--data-dir", "d", "--datastore", "postgres://db"},
		"only postgres":                           {"restore", path, "--datastore", "mysql://db"},
		"multiple":                                {"save", "x", "--endpoints", "a:1,b:1"},
		"must be given together":                  {"save", "x", "--cert", "c"},
	} {
		if o := run(t, nil, append([]string{"snapshot"}, args...)...); o.code != 2 || o.stdout != "" || !strings.Contains(o.stderr, text) {
			t.Errorf("want %q: %+v", text, o)
		}
	}
	if o := run(t, nil, "snapshot"); o.code != 2 || o.stdout != run(t, nil, "snapshot", "--help").stdout {
		t.Errorf("unexpected result: %+v", o)
	}
}

// TestSnapshotRestore checks the printed report, and that the restored data pass keelson check.
func TestSnapshotRestore(t *testing.T) {
	meta := plain()
	meta.Leases = []etcdfile.Lease{{ID: 5, TTL: 600}}
	path := snapshotFile(t, 30, meta)
	base := t.TempDir()
	for i, c := range []struct {
		args  []string
		words []string
		check string
	}{
		{[]string{path}, []string{"revision 31, never compacted, 30 keys, 1 lease.", "All 30 changes were read back", "kube-apiserver", "--data-dir=" + filepath.Join(base, "0")}, "revision 31 with 30 revisions kept, never compacted, 30 keys, 1 lease, 0 users, 0 roles, 1 member"},
		{[]string{"--bump-revision", "1000", path, "--mark-compacted"}, []string{"revision 1031, compact revision 1031, 30 keys", "was 31", "list again"}, "compact revision 1031, 30 keys"},
		{[]string{"--skip-hash-check", withoutHash(t, path)}, []string{"revision 31"}, "30 keys"},
		{
			[]string{path, "--name", "b", "--initial-cluster", "a=http://a:1,b=http://b:1", "--initial-advertise-peer-urls", "http://b:1", "--wal-dir", filepath.Join(base, "wal")},
			[]string{"restore the same file on a too", "--name=b", "--wal-dir=", "--initial-cluster=a=http://a:1,b=http://b:1"}, "2 members",
		},
	} {
		dir := filepath.Join(base, fmt.Sprint(i))
		o := run(t, nil, append([]string{"snapshot", "restore", "--data-dir", dir}, c.args...)...)
		if o.code != 0 || o.stderr != "" {
			t.Fatalf("unexpected result: %+v", o)
		}
		for _, w := range c.words {
			if !strings.Contains(o.stdout, w) {
				t.Errorf("%v: %q is not in\n%s", c.args, w, o.stdout)
			}
		}
		if o := run(t, nil, "check", "--data-dir", dir); o.code != 0 || !strings.Contains(o.stdout, c.check) {
			t.Errorf("unexpected result: %+v", o)
		}
	}
	// Without --data-dir, the data go to NAME.etcd, as with etcdutl.
	t.Chdir(t.TempDir())
	if o := run(t, nil, "snapshot", "restore", path, "--name", "here"); o.code != 0 {
		t.Errorf("got %+v, want exit code 0", o)
	}
	if _, err := os.Stat(filepath.Join("here.etcd", "member", "keelson.db")); err != nil {
		t.Error(err)
	}
}

// TestSnapshotRestoreRefuses checks that a refused restore explains the cause and leaves no files.
func TestSnapshotRestoreRefuses(t *testing.T) {
	path := snapshotFile(t, 300, plain())
	whole := contents(t, path)
	flip := func(at int) []byte {
		b := append([]byte(nil), whole...)
		b[at] ^= 1
		return b
	}
	used := withoutHash(t, path)
	holder, err := os.Open(used)
	if err != nil {
		t.Fatal(err)
	}
	defer holder.Close()
	if err := syscall.Flock(int(holder.Fd()), syscall.LOCK_EX); err != nil {
		t.Fatal(err)
	}
	base := t.TempDir()
	dir := filepath.Join(base, "data")
	for text, args := range map[string][]string{
		"cut off or altered":                {tempFile(t, whole[:1000])},
		"snapshot missing hash but":         {withoutHash(t, path)},
		"altered, or is an incomplete copy": {tempFile(t, flip(len(whole)/2))},
		"is an incomplete copy":             {tempFile(t, flip(len(whole)-1))},
		"is not etcd's":                     {tempFile(t, make([]byte, 8192)), "--skip-hash-check"},
		"stop it, or save":                  {used, "--skip-hash-check"},
		"no such file":                      {path + "x"},
		"couldn't find local name":          {path, "--name", "c", "--initial-cluster", "a=http://a:1"},
		"--initial-advertise-peer-urls":     {path, "--initial-cluster", "default=http://127.0.0.1:1", "--initial-advertise-peer-urls", "http://127.0.0.1:2"},
	} {
		o := run(t, nil, append([]string{"snapshot", "restore", "--data-dir", dir}, args...)...)
		if o.code != 1 || o.stdout != "" || !strings.Contains(o.stderr, text) {
			t.Errorf("want %q: %+v", text, o)
		}
		if left, err := os.ReadDir(base); err != nil || len(left) > 0 {
			t.Fatalf("%s: got files %v, %v; want none", text, left, err)
		}
	}
	if err := errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(filepath.Join(dir, "mine"), nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	if o := run(t, nil, "snapshot", "restore", path, "--data-dir", dir); o.code != 1 || !strings.Contains(o.stderr, "not empty") {
		t.Errorf("unexpected result: %+v", o)
	}
	if left, err := os.ReadDir(base); err != nil || len(left) != 1 {
		t.Errorf("got files %v, %v; want one", left, err)
	}
}

// TestSnapshotRestoreDamaged truncates a snapshot at every page and flips random bits. Each restore must fail and leave no files.
func TestSnapshotRestoreDamaged(t *testing.T) {
	slow.Test(t)
	path := snapshotFile(t, 2000, plain())
	whole := contents(t, path)
	base := t.TempDir()
	refused := func(what string, b []byte, args ...string) {
		t.Helper()
		o := run(t, nil, append([]string{"snapshot", "restore", "--data-dir", filepath.Join(base, "data"), tempFile(t, b)}, args...)...)
		if o.code != 1 || o.stdout != "" || o.stderr == "" {
			t.Fatalf("%s: got %+v, want exit code 1 and an error message", what, o)
		}
		if left, err := os.ReadDir(base); err != nil || len(left) > 0 {
			t.Fatalf("%s: got files %v, %v; want none", what, left, err)
		}
	}
	page := os.Getpagesize()
	for n := 0; n < len(whole)-etcdfile.HashSize; n += page {
		refused(fmt.Sprint("cut at ", n), whole[:n])
		refused(fmt.Sprint("cut at ", n, ", and believed"), whole[:n], "--skip-hash-check")
		refused(fmt.Sprint("cut behind ", n), whole[:n+etcdfile.HashSize])
		refused(fmt.Sprint("cut in a page at ", n), whole[:n+1000])
	}
	r := rand.New(rand.NewPCG(testseed.For(t), 0))
	for range 400 {
		b := append([]byte(nil), whole...)
		at := r.IntN(len(b))
		b[at] ^= 1 << r.IntN(8)
		refused(fmt.Sprint("a bit at ", at), b)
	}
	if o := run(t, nil, "snapshot", "restore", "--data-dir", filepath.Join(base, "data"), path); o.code != 0 {
		t.Errorf("got %+v, want exit code 0", o)
	}
}
