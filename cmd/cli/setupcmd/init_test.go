package setupcmd_test

import (
	"encoding/json"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

func TestInitWithPackage(t *testing.T) {
	t.Parallel()
	m := withPackage(t, "a")
	key, err := age.GenerateHybridIdentity()
	assert.OK(t, err)
	flags := []string{
		"--backup-to", m.path("srv/new/prod"), "--backup-recipient", key.Recipient().String(),
		"--backup-identity-file", write(t, m.path("root/key.txt"), key.String()),
	}
	m.unchanged(func() output { return m.init(append(flags, "--dry-run")...) }).want(t, 0, "backup-continuous: 5s", "Nothing was changed")

	got := m.init(flags...).want(t, 0, "All is well", "You can restore back to", "ca-and-key.pem", m.settings+"/backup-identity", "keelson member invite")
	settings := read(t, m.settings+"/keelson.yaml")
	if strings.Contains(got.stdout+got.stderr+settings, key.String()) {
		t.Errorf("got %+v and %s", got, settings)
	}
	if info, err := os.Stat(m.settings + "/backup-identity"); err != nil || info.Mode() != 0o600 {
		t.Errorf("the copy of the key: %v, %v", info, err)
	}
	m.client("put", "greeting", "hello")

	var again struct {
		Changed bool
		Status  struct{ Well bool }
	}
	assert.OK(t, json.Unmarshal([]byte(m.init(append(flags, "--json")...).want(t, 0).stdout), &again))
	if again.Changed || !again.Status.Well {
		t.Errorf("the second run: %+v", again)
	}
	m.init().want(t, 1, "set up already", "backup-to")
	if read(t, m.settings+"/keelson.yaml") != settings {
		t.Error("the settings were overwritten")
	}
	m.wantGreeting()
}

func TestInitRefusals(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		prepare func(m *machine) (flags []string)
		code    int
		says    string
	}{
		"no unit": {func(m *machine) []string { m.systemd.Unit["LoadState"] = "not-found"; return nil }, 1, "--dir"},
		"edited":  {func(m *machine) []string { write(m.t, m.settings+"/keelson.env", "ETCD_NAME=x"); return nil }, 1, "settings of its own"},
		"yaml":    {func(m *machine) []string { write(m.t, m.settings+"/keelson.yaml", ""); return nil }, 1, "never overwritten"},
		"data":    {func(m *machine) []string { write(m.t, m.state+"/data/member/x", ""); return nil }, 1, "--from"},
		"port": {func(m *machine) []string {
			l, err := net.Listen("tcp", m.address)
			assert.OK(m.t, err)
			m.t.Cleanup(func() { l.Close() })
			return nil
		}, 1, "is in use"},
		"private tmp": {func(m *machine) []string { return []string{"--backup-to", m.path("var/tmp/b")} }, 1, "files in /var/tmp do not last"},
		"link": {func(m *machine) []string {
			assert.OK(m.t, os.Symlink(filepath.Dir(write(m.t, m.path("tmp/x"), "")), m.path("link")))
			return []string{"--backup-to", m.path("link/b")}
		}, 1, "files in /tmp do not last"},
		"source":   {func(m *machine) []string { return []string{"--from", write(m.t, m.path("x.db"), "junk")} }, 1, "--from"},
		"ca":       {func(m *machine) []string { return []string{"--ca", write(m.t, m.path("ca.pem"), "junk")} }, 1, "--ca"},
		"empty":    {func(*machine) []string { return []string{"--backup-to="} }, 2, "must not be empty"},
		"useless":  {func(*machine) []string { return []string{"--backup-s3-region=x"} }, 2, "needs a bucket"},
		"no from":  {func(*machine) []string { return []string{"--to=5"} }, 2, "needs --from"},
		"relaxed":  {func(*machine) []string { return []string{"--sync=relaxed", "--witness=/w"} }, 2, "--witness needs"},
		"sync":     {func(*machine) []string { return []string{"--sync=fast"} }, 1, "strict or relaxed"},
		"remote":   {func(*machine) []string { return []string{"--backup-to=nas:/backups"} }, 2, "mount a share"},
		"tilde":    {func(*machine) []string { return []string{"--witness=~/w"} }, 2, "full path"},
		"no ca":    {func(*machine) []string { return []string{"--empty"} }, 2, "--empty needs --ca"},
		"wildcard": {func(*machine) []string { return []string{"--address=0.0.0.0"} }, 2, "no other machine"},
	} {
		t.Run(name, func(t *testing.T) {
			m := withPackage(t, "a")
			flags := c.prepare(m)
			m.unchanged(func() output { return m.init(flags...) }).want(t, c.code, c.says)
			if calls := m.systemd.Calls(); len(calls) > 0 {
				t.Errorf("systemctl got %q", calls)
			}
		})
	}
}

func TestInitChecksAsTheService(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("only root can act as another user")
	}
	m := withPackage(t, "a")
	const service = 54321
	m.systemd.Unit["User"], m.systemd.Unit["Group"] = "54321", "54321"
	m.systemd.Before = func(string) error { return errors.New("not now") }
	assert.OK(t, errors.Join(os.Chmod(filepath.Dir(m.systemd.Root), 0o755), os.Chmod(m.systemd.Root, 0o755)))
	assert.OK(t, errors.Join(os.Mkdir(m.path("share"), 0o700), os.Chown(m.path("share"), 777, 777)))
	m.init("--witness", m.path("share")).want(t, 1, "ID 777", "same user ID")
	m.init("--backup-to", m.path("share/below")).want(t, 1, "may not enter")
	link := m.state + "/pki"
	assert.OK(t, errors.Join(os.MkdirAll(m.state, 0o755), os.Symlink(m.settings, link), os.Lchown(link, service, service)))
	m.init().want(t, 1, "is a link of the user")
	assert.OK(t, os.Remove(link))

	m.init("--backup-to", m.path("srv/new/prod"), "--witness", m.path("srv/new/prod"), "--from", snapshot(t)).want(t, 1, "not now")
	for path := range m.files() {
		info, err := os.Stat(path)
		assert.OK(t, err)
		if uid := info.Sys().(*syscall.Stat_t).Uid; (uid == service) != (strings.HasPrefix(path, m.state) || strings.HasPrefix(path, m.path("srv/new/prod"))) {
			t.Errorf("%s belongs to %d", path, uid)
		}
	}
}

// snapshot returns a file with the greeting. A relaxed server starts faster, because it listens for no other members first.
func snapshot(t *testing.T) string {
	old := inDir(t, "old")
	old.init("--sync=relaxed").want(t, 0, "keelson --config-file "+old.settings+"/keelson.yaml", "no backup")
	defer old.serve()()
	old.client("put", "greeting", "hello")
	file := filepath.Join(t.TempDir(), "snapshot.db")
	old.client("snapshot", "save", file)
	return file
}

func TestInitFrom(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	old := inDir(t, "old")
	backups := filepath.Join(t.TempDir(), "backups")
	old.init("--backup-to", backups).want(t, 0)
	stop := old.serve()
	old.client("put", "greeting", "hello")
	pki := old.state + "/pki/"
	try := func(name string, flags ...string) {
		t.Run(name, func(t *testing.T) {
			m := inDir(t, "new")
			m.unchanged(func() output { return m.init(append(flags, "--dry-run")...) }).want(t, 0, "1 key")
			m.init(flags...).want(t, 0)
			m.init(flags...).want(t, map[string]int{"server": 1, "directory": 1}[name], "has copied nothing")
			m.serve()
			m.wantGreeting()
		})
	}
	try("server", "--from=https://"+old.address, "--cacert="+pki+"ca.crt", "--cert="+pki+"admin.crt", "--key="+pki+"machine.key", "--quiet-time=10ms")
	stop()
	try("directory", "--from", old.state+"/data")
	try("relaxed", "--from", backups, "--sync=relaxed")
	try("same place", "--from", backups, "--backup-to", backups)
}

func TestInitAfterLossOfAllMachines(t *testing.T) {
	t.Parallel()
	old := inDir(t, "old")
	backups := filepath.Join(t.TempDir(), "backups")
	old.init("--backup-to", backups).want(t, 0)
	stop := old.serve()
	old.client("put", "greeting", "hello")
	stop()

	m := inDir(t, "new")
	m.unchanged(func() output { return m.init("--backup-to", backups) }).want(t, 1, "keelson join", "--ca", "--from", "another destination")
	ca := "--ca=" + old.state + "/pki/ca-and-key.pem"
	m.unchanged(func() output { return m.init(ca, "--backup-to", backups+"-typo") }).want(t, 1, "holds no backup", "--empty")
	m.unchanged(func() output { return m.init(ca) }).want(t, 1, "--backup-to is not given")
	m.unchanged(func() output { return m.init(ca, "--backup-to", backups, "--empty") }).want(t, 1, "leave --empty out")
	m.init(ca, "--empty", "--dry-run").want(t, 0)
	m.init("--backup-to", backups, "--ca", old.state+"/pki/ca-and-key.pem").want(t, 0, "will restore", " UTC). It first waits")
	if read(t, m.state+"/pki/ca.crt") != read(t, old.state+"/pki/ca.crt") {
		t.Error("the CA has changed")
	}
	sweep.Repeats(t, "the tests of --restore-if-empty")
	m.serve()
	m.wantGreeting()
}

func TestInitFromTakesOverBackup(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	file, backups := snapshot(t), filepath.Join(t.TempDir(), "backups")
	flags := []string{"--from", file, "--backup-to", backups}
	revision := func(m *machine) int64 {
		var got struct{ Header struct{ Revision int64 } }
		assert.OK(t, json.Unmarshal([]byte(m.client("get", "greeting", "-w", "json")), &got))
		return got.Header.Revision
	}
	old, m := inDir(t, "old"), inDir(t, "new")
	old.init(flags...).want(t, 0)
	stop := old.serve()
	await.Until(t, "the backup", func() bool { return strings.Contains(old.client("status"), "You can restore back to") })
	refusal := make(chan output, 1)
	go func() { refusal <- m.init(flags...) }()
	await.Until(t, "the end of init", func() bool {
		old.client("put", "later", "write")
		return len(refusal) > 0
	})
	(<-refusal).want(t, 1, "is in use", "keelson join")
	seen := revision(old)
	stop()

	m.init(flags...).want(t, 0, "holds a backup already")
	m.serve()
	if got := revision(m); got <= seen {
		t.Errorf("the new store has revision %d, and the old one had reached %d", got, seen)
	}
}

// An obstacle in place of a file stops the run at that step.
func TestInitContinuesAfterEachStep(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	file := snapshot(t)
	for i, step := range []string{"etc/keelson/keelson.env.new/x", "etc/keelson/backup-identity.new/x", "restored", "migrated", "founded"} {
		if !sweep.Takes(i) {
			continue
		}
		t.Run(step, func(t *testing.T) {
			m := withPackage(t, "a")
			key, err := age.GenerateHybridIdentity()
			assert.OK(t, err)
			others := []string{"--backup-to", m.path("srv/b"), "--backup-identity-file", write(t, m.path("root/key"), key.String())}
			flags := append([]string{"--from", map[bool]string{true: "snapshot:"}[step == "migrated"] + file}, others...)
			if strings.HasPrefix(step, "etc/") {
				obstacle := write(t, m.path(step), "")
				m.init(flags...).want(t, 1, filepath.Dir(obstacle))
				assert.OK(t, os.RemoveAll(filepath.Dir(obstacle)))
			} else {
				m.systemd.Before = func(string) error { return errors.New("not now") }
				m.init(flags...).want(t, 1, "not now", "The same command")
				m.systemd.Before = nil
				assert.OK(t, os.Rename(m.settings+"/keelson.yaml", m.settings+"/keelson.yaml.unfinished"))
			}
			if step == "founded" {
				assert.OK(t, os.RemoveAll(m.state+"/data"))
			}
			if !strings.Contains(step, "keelson.env") {
				env := strings.Split(read(t, m.settings+"/keelson.env"), "\n")
				if code := m.server(t.Context(), nil, env); code == 0 {
					t.Error("the service has started on a part of the work")
				}
			}
			m.unchanged(func() output { return m.init(others...) }).want(t, 1, "unfinished")
			m.init(flags...).want(t, 0, "All is well")
			m.wantGreeting()
		})
	}
}

func TestInitReportsFailedStart(t *testing.T) {
	m := withPackage(t, "a")
	write(t, m.path("bin/journalctl"), "#!/bin/sh\necho the cause\n")
	assert.OK(t, os.Chmod(m.path("bin/journalctl"), 0o755))
	t.Setenv("PATH", m.path("bin"))
	m.systemd.Before = func(string) error { return os.WriteFile(m.settings+"/keelson.yaml", []byte("sync: broken"), 0o644) }
	m.init().want(t, 1, "has stopped", "the cause")
}

func TestInitNamesIgnoredVariables(t *testing.T) {
	t.Parallel()
	m := inDir(t, "a")
	m.environ = []string{"ETCD_QUOTA_BACKEND_BYTES=8000000000", "KEELSON_SYNC=relaxed"}
	if got := m.init("--dry-run").want(t, 0, "ETCD_QUOTA_BACKEND_BYTES", "sync: relaxed"); strings.Contains(got.stderr, "KEELSON_SYNC") {
		t.Errorf("a variable that was read has a warning: %s", got.stderr)
	}
}
