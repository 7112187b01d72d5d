package setupcmd_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func TestInitStandby(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	old, a, b, c := inDir(t, "old"), withPackage(t, "a"), withPackage(t, "b"), withPackage(t, "c")
	backups := filepath.Join(t.TempDir(), "backups")
	old.init("--backup-to", backups).want(t, 0)
	files := t.TempDir()
	flags := []string{"--standby-of", old.address}
	for flag, name := range map[string]string{"--standby-cacert": "ca.crt", "--standby-cert": "admin.crt", "--standby-key": "machine.key"} {
		flags = append(flags, flag, write(t, filepath.Join(files, name), read(t, old.state+"/pki/"+name)))
	}
	a.unchanged(func() output { return a.init(flags...) }).want(t, 1, "--standby-of", old.address) // the source does not run yet

	stop := old.serve()
	old.client("put", "greeting", "hello")
	old.insist(func() output { return old.run("restore", "--dry-run", "--from", backups) })
	a.unchanged(func() output { return a.init(append(flags, "--backup-to", backups)...) }).want(t, 1, "a standby begins empty")
	a.unchanged(func() output { return a.init(append(flags, "--dry-run")...) }).want(t, 0, "The source is Keelson with 1 member", "https://"+old.address)
	a.init(flags...).want(t, 0, "is a standby of", "keelson cutover --local")
	assert.OK(t, os.RemoveAll(files)) // the servers have copies

	b.join(a.invite()).want(t, 0)
	c.join(a.invite()).want(t, 0, "3 machines")
	if settings := read(t, c.settings+"/keelson.yaml"); !strings.Contains(settings, "standby-of") || !strings.Contains(settings, c.settings+"/standby.key") {
		t.Errorf("a machine that has joined has the settings:\n%s", settings)
	}
	c.client("put", "passed", "on")
	if got := old.client("get", "passed", "--print-value-only"); got != "on\n" {
		t.Errorf("the source has %q", got)
	}

	b.client("cutover", "--yes", "--ignore-clients") // the greeting is less than 15 seconds old
	stop()
	for _, verb := range []string{"stop", "start"} {
		_, err := a.systemd.Systemctl(t.Context(), verb)
		assert.OK(t, err)
	}
	a.client("put", "own", "write")
	a.wantGreeting()
	b.edit("standby-of:", "standby-cacert:", "standby-cert:", "standby-key:") // move.md allows that now
	b.wantGreeting()

	for _, m := range []*machine{a, b, c} {
		assert.OK(t, os.Remove(m.settings+"/standby.key"))
	}
	d := withPackage(t, "d")
	d.join(a.invite()).want(t, 0)
	if settings := read(t, d.settings+"/keelson.yaml"); strings.Contains(settings, "standby") {
		t.Errorf("a machine that has joined after the cutover has the settings:\n%s", settings)
	}
}

func TestInitStandbyOnPostgres(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	old, a, b := inDir(t, "old"), withPackage(t, "a"), withPackage(t, "b")
	database := []string{"--datastore", pg.Database(t, pg.Run(t, pg.Options{}), "kube")}
	old.init().want(t, 0)
	old.serve()
	old.client("put", "greeting", "hello")
	pki := old.state + "/pki/"
	of := []string{"--standby-of", old.address, "--standby-cacert", pki + "ca.crt", "--standby-cert", pki + "admin.crt", "--standby-key", pki + "machine.key"}
	a.init(slices.Concat(database, of)...).want(t, 0, "is a standby of")
	a.wantGreeting()
	further := slices.Concat(database, []string{"--ca", a.state + "/pki/ca-and-key.pem"})
	b.unchanged(func() output { return b.init(further...) }).want(t, 1, "is a standby", "--standby-of")
	b.init(slices.Concat(further, of)...).want(t, 0)
	b.wantGreeting()
}

func TestInitStandbyRefusals(t *testing.T) {
	t.Parallel()
	m := withPackage(t, "a")
	of := "--standby-of=" + newMachine(t, "old").address
	for args, says := range map[string]string{
		of + " --from=x.db":    "exclude each other",
		of + " --sync=relaxed": "keelson migrate",
		of + " --cacert=ca":    "give --standby-cacert",
		of + "/registry":       "has a path",
		"--standby-of=":        "must not be empty",
		"--standby-cacert=ca":  "need --standby-of",
	} {
		m.unchanged(func() output { return m.init(strings.Fields(args)...) }).want(t, 2, says)
	}
	m.unchanged(func() output { return m.init("--standby-of", m.address) }).want(t, 1, "this server itself")
	m.unchanged(func() output { return m.init(of, "--standby-cacert", m.path("missing")) }).want(t, 1, "--standby-cacert", "missing")
	junk := write(t, m.path("junk.pem"), "junk")
	m.unchanged(func() output { return m.init(of, "--standby-cacert", junk) }).want(t, 1, "--standby-cacert: "+junk, "--standby-cert and")
}
