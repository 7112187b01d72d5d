package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/backup"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

func TestBackupCommandKeepsBuriedSnapshots(t *testing.T) {
	t.Parallel()
	place := t.TempDir()
	c, _ := serveBackedUp(t, t.TempDir(), t.TempDir())
	line := "backup --backup-keep 1 --backup-dir " + place + " --endpoints " + c.Endpoints()[0]
	mustRun(t, nil, line)
	lost := nt.Must[[]backup.Backup](t)(backup.NewReadDir(place).List(t.Context()))[0]
	for range 2 {
		lost.Revision++
		kt.OK(t, os.WriteFile(filepath.Join(place, lost.Name()), nil, 0o600))
	}
	var remedy string
	for i := range 4 { // the store passes their revisions
		got := run(t, nil, strings.Fields(line)...)
		if _, remedy, _ = strings.Cut(got.stderr, "run: keelson "); got.code != 1 || !strings.Contains(remedy, lost.Name()) {
			t.Fatalf("backup %d: %+v", i, got)
		}
		kt.Create(t, c, fmt.Sprint(i), "v")
	}
	kt.Equal(t, strings.Count(run(t, nil, "backup", "list", "--backup-dir", place).stdout, ", buried\n"), 2)
	kt.Equal(t, run(t, nil, "backup", "accept", "--backup-dir", place, "--snapshot", "other.db").code, 1)
	mustRun(t, nil, remedy)
	mustRun(t, nil, line)
	kt.Equal(t, len(nt.Must[[]os.DirEntry](t)(os.ReadDir(place))), 2) // a snapshot and its lineage
}

func TestBackupCommandKeepsEncryption(t *testing.T) {
	t.Parallel()
	c, _ := serveBackedUp(t, t.TempDir(), t.TempDir())
	recipient, _ := kt.AgeKey(t)
	line := "backup --backup-dir " + t.TempDir() + " --endpoints " + c.Endpoints()[0]
	mustRun(t, nil, line+" --backup-recipient "+recipient)
	if got := run(t, nil, strings.Fields(line)...); got.code != 1 || !strings.Contains(got.stderr, "--backup-unencrypted") {
		t.Fatalf("a backup without the key: %+v", got)
	}
	mustRun(t, nil, line+" --backup-unencrypted")
	mustRun(t, nil, line)
}
