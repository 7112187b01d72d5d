package setupcmd_test

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
)

func (m *machine) putLarge() {
	m.t.Helper()
	m.stdin = strings.Repeat("x", 1_800_000)
	m.client("put", "small", "v")
	m.call("put", "large").want(m.t, 0)
}

func (m *machine) wantSettings(lines ...string) {
	m.t.Helper()
	settings := read(m.t, m.settings+"/keelson.yaml")
	for _, line := range lines {
		if !strings.Contains(settings, "\n"+line+"\n") {
			m.t.Errorf("%s lacks the setting %q:\n%s", m.name, line, settings)
		}
	}
}

func TestInitKeepsTheLimitsOfKine(t *testing.T) {
	t.Parallel()
	kine, m := kinetest.File(t), inDir(t, "new")
	kine.Fill(t, 3)
	flags := []string{"--from=kine+sqlite:" + kine.File, "--yes", "--quiet-time=0s"}
	m.init(flags...).want(t, 0)
	m.wantSettings("max-request-bytes: 2097152", "quota-backend-bytes: -1")
	m.init(flags...).want(t, 1, "has copied nothing")

	// A run that continues an unfinished one has the limits only from the draft.
	assert.OK(t, os.Rename(m.settings+"/keelson.yaml", m.settings+"/keelson.yaml.unfinished"))
	m.init(flags...).want(t, 0)
	m.serve()
	m.putLarge()
}

func TestInitKeepsTheLimitsOfAStoreInKinesPlace(t *testing.T) {
	t.Parallel()
	store, err := takeover.Run(t.Context(), takeover.Options{File: kinetest.File(t).File, Logger: slog.New(slog.DiscardHandler)})
	assert.OK(t, err)
	m := inDir(t, "new")
	m.init("--from=dir:"+store+"/", "--quiet-time=0s").want(t, 0)
	m.wantSettings("max-request-bytes: 2097152", "quota-backend-bytes: -1")
}

func TestInitKeepsTheLimitsOfItsSource(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	old, backups := inDir(t, "old"), filepath.Join(t.TempDir(), "backups")
	old.init("--backup-to", backups).want(t, 0)
	limits, pki := []string{"max-request-bytes: 5000000", "max-txn-ops: 500", "quota-backend-bytes: 8000000000"}, old.state+"/pki/"
	write(t, old.settings+"/keelson.yaml", with(read(t, old.settings+"/keelson.yaml"), limits...))
	stop := old.serve()
	old.putLarge()
	for _, flags := range [][]string{
		{"--from=https://" + old.address, "--cacert=" + pki + "ca.crt", "--cert=" + pki + "admin.crt", "--key=" + pki + "machine.key", "--quiet-time=0s"},
		{"--standby-of=" + old.address, "--standby-cacert=" + pki + "ca.crt", "--standby-cert=" + pki + "admin.crt", "--standby-key=" + pki + "machine.key"},
	} {
		m := inDir(t, "new")
		m.init(flags...).want(t, 0)
		m.wantSettings(limits...)
	}
	stop()

	// Files do not record the limits, but the server must accept what they hold.
	for _, flags := range [][]string{{"--from", old.state + "/data"}, {"--from", backups}, {"--backup-to", backups, "--ca", pki + "ca-and-key.pem"}} {
		m := inDir(t, "new")
		m.init(flags...).want(t, 0, "max-request-bytes")
		m.wantSettings("max-request-bytes: 3600010")
	}
}

// With the default of 30 days, the new server would delete backups that the operator expects to find.
func TestInitKeepsTheRetentionOfItsBackup(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	const why = " # as the last server of this backup had it. 0s keeps everything"
	for _, c := range []struct{ name, old, want string }{
		{"longer", "backup-keep-for: 365d", "backup-keep-for: 8760h0m0s" + why},
		{"for ever", "backup-keep-for:", "backup-keep-for: 0s" + why},
		{"shorter", "backup-keep-for: 7d", "backup-keep-for: 30d"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			old, m, backups := inDir(t, "old"), inDir(t, "new"), filepath.Join(t.TempDir(), "backups")
			old.init("--backup-to", backups).want(t, 0)
			write(t, old.settings+"/keelson.yaml", with(read(t, old.settings+"/keelson.yaml"), c.old))
			stop := old.serve()
			old.client("put", "k", "v")
			stop()

			m.init("--backup-to", backups, "--from", backups, "--dry-run").want(t, 0, c.want)
			for range 2 { // the second run must take the settings for its own
				m.init("--backup-to", backups, "--ca", old.state+"/pki/ca-and-key.pem").want(t, 0)
				m.wantSettings(c.want)
			}
		})
	}
}
