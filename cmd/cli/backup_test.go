package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
)

func TestBackupUsage(t *testing.T) {
	for _, args := range [][]string{
		{"--nonsense"}, {"somewhere", "--backup-to=d"}, {}, {"list"}, {"--backup-to=d", "--backup-keep=-1"}, {"list", "list"},
	} {
		if o := run(t, nil, append([]string{"backup"}, args...)...); o.code != 2 || o.stdout != "" || !strings.Contains(o.stderr, "See 'keelson backup ") {
			t.Errorf("%v: got %+v, want a usage error", args, o)
		}
	}
	if o := run(t, []string{"KEELSON_BACKUP_TO=d", "KEELSON_BACKUP_KEEP=x"}, "backup"); o.code != 2 || !strings.Contains(o.stderr, "KEELSON_BACKUP_KEEP") {
		t.Errorf("unexpected result: %+v", o)
	}
}

// TestBackupList checks that list prints all backups, oldest first, and creates nothing.
func TestBackupList(t *testing.T) {
	dir := t.TempDir()
	var names []string
	for i := range 3 {
		b := destination.Snapshot{Cluster: 7, Time: time.Date(2026, 11, 26-i, 2, 0, 0, 0, time.UTC), Revision: int64(100 - i)}
		names = append([]string{b.Name()}, names...)
		if err := os.WriteFile(filepath.Join(dir, b.Name()), []byte("content"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(dir, "notes"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	o := run(t, []string{"KEELSON_BACKUP_TO=" + dir}, "backup", "list")
	lines := strings.Split(strings.TrimSpace(o.stdout), "\n")
	if o.code != 0 || len(lines) != 3 || !strings.HasPrefix(lines[0], filepath.Join(dir, names[0])+"   revision 98   7 bytes  of 2026-11-2") {
		t.Errorf("unexpected result: %+v", o)
	}
	o = run(t, nil, "backup", "list", "--from", dir, "--json")
	lines = strings.Split(strings.TrimSpace(o.stdout), "\n")
	var last struct {
		Location, Cluster string
		Time              time.Time
		Revision, Size    int64
	}
	if o.code != 0 || len(lines) != 3 || json.Unmarshal([]byte(lines[2]), &last) != nil {
		t.Fatalf("unexpected result: %+v", o)
	}
	if last.Location != filepath.Join(dir, names[2]) || last.Cluster != "7" || last.Revision != 100 || last.Size != 7 || last.Time.Day() != 26 {
		t.Errorf("unexpected result: %+v", last)
	}
	if o := run(t, nil, "backup", "list", "--from", t.TempDir()); o.code != 0 || o.stdout != "" || !strings.HasPrefix(o.stderr, "There are no backups in ") {
		t.Errorf("unexpected result: %+v", o)
	}
	none := filepath.Join(dir, "none")
	if o := run(t, nil, "backup", "list", "--from", none); o.code != 1 || !strings.Contains(o.stderr, none) {
		t.Errorf("unexpected result: %+v", o)
	}
	if _, err := os.Stat(none); err == nil {
		t.Error("list created the directory")
	}
}

func TestBackupFailsWithoutServer(t *testing.T) {
	dir := t.TempDir()
	for _, endpoints := range []string{"127.0.0.1:1", "http://127.0.0.1:1,ftp://127.0.0.1:2", "unix:///none"} {
		o := run(t, nil, "backup", "--backup-to", dir, "--endpoints="+endpoints)
		if o.code != 1 || o.stdout != "" || !strings.HasPrefix(o.stderr, "keelson: backup: ") {
			t.Errorf("endpoints %q: got %+v, want exit code 1 and an error message", endpoints, o)
		}
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("got files %v, %v; want none", left, err)
	}
}

func TestBackupListOfAHost(t *testing.T) {
	dir, records := t.TempDir(), fstest.MapFS{}
	for _, name := range []string{
		"red/00000001.red_z.t.a", "red/00000002.red_z.purged.purged", "red/00000003.red_a.t.b", "red/00000004.red_a.t.c",
		"blue/00000001.blue_b.t.a", "blue/00000002.blue_b.purged.purged",
	} {
		records["catalog/v1/"+name+".none"] = &fstest.MapFile{Data: []byte("{}")}
	}
	if err := os.CopyFS(dir, records); err != nil {
		t.Fatal(err)
	}
	const table = "STORE STATE FOLDER LOCATION blue purged blue_b ~/blue_b red purged red_z ~/red_z red present red_a ~/red_a"
	for format, want := range map[string]string{
		"simple": table, "table": table, "json": `{"name":"red","state":"present","folder":"red_a","from":"~/red_a"}`,
	} {
		o := run(t, nil, "backup", "list", "--from", dir, "-w", format)
		got := strings.Join(strings.Fields(strings.ReplaceAll(o.stdout, dir, "~")), " ")
		if o.code != 0 || !strings.HasSuffix(got, want) || strings.Contains(o.stderr, "no backups") {
			t.Errorf("%s: unexpected result: %+v", format, o)
		}
	}
}
