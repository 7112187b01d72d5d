package installed_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/fakesystemd"
	"github.com/keelson-io/keelson/test/kit/operator"
)

const (
	unitFile = "/usr/lib/systemd/system/keelson.service"
	dropIn   = "/etc/systemd/system/keelson.service.d/override.conf"
	masking  = "/etc/systemd/system/keelson.service"
	enabling = "/etc/systemd/system/multi-user.target.wants/keelson.service"
	envFile  = "/etc/keelson/keelson.env"
	binary   = "/usr/local/bin/keelson"
)

// root is a machine with the shipped unit, which runs as the user of the test.
type root struct {
	*testing.T
	dir string
}

func newRoot(t *testing.T) root { return newRootIn(t, t.TempDir()) }

func newRootIn(t *testing.T, dir string) root {
	r := root{t, dir}
	shipped, err := os.ReadFile("../../../deploy/systemd/keelson.service")
	assert.OK(t, err)
	r.write(unitFile, strings.NewReplacer("User=keelson", fmt.Sprint("User=", os.Geteuid()), "Group=keelson", fmt.Sprint("Group=", os.Getegid()),
		"=-/etc", "=-"+r.dir+"/etc").Replace(string(shipped)))
	r.write(enabling, "")
	r.write(envFile, "")
	r.write(binary, "")
	return r
}

func (r root) write(path, text string) {
	assert.OK(r, os.MkdirAll(filepath.Dir(r.dir+path), 0o755))
	assert.OK(r, os.WriteFile(r.dir+path, []byte(text), 0o755))
}

func (r root) remove(path string) { assert.OK(r, os.Remove(r.dir+path)) }

// start returns the proof of a server that starts now.
func (r root) start() func() condition.Evidence {
	p := &command.Program{Root: r.dir, Systemctl: func(context.Context, ...string) (string, error) { panic("a server cannot ask systemd") }}
	proof := installed.ProveNextStart(r.Context(), p, installed.Running{DataDir: "/var/lib/keelson/data"})
	return func() condition.Evidence { return proof(r.Context(), condition.Light) }
}

func (r root) hands() operator.Hands {
	return operator.Hands{
		remedy.ActionCorrect: func(s remedy.Step, _ string) {
			if s.Target == installed.TheUnit {
				r.remove(dropIn)
			} else {
				r.write(strings.TrimPrefix(s.Target, r.dir), "")
			}
		},
		remedy.ActionRun: func(s remedy.Step, _ string) {
			switch s.Words.String() {
			case "systemctl enable keelson":
				r.write(enabling, "")
			case "systemctl unmask keelson":
				r.remove(masking)
			case "chmod a+rx " + binary:
				assert.OK(r, os.Chmod(r.dir+binary, 0o755))
			}
		},
	}
}

func TestServerTestsItsUnit(t *testing.T) {
	service := func(lines string) func(root) { return func(r root) { r.write(dropIn, "[Service]\n"+lines) } }
	for want, breakIt := range map[string]func(root){
		"is disabled":                      func(r root) { r.remove(enabling) },
		"is masked":                        func(r root) { assert.OK(r, os.Symlink("/dev/null", r.dir+masking)) },
		"more than one ExecStart":          service("ExecStart=" + binary + " --log-level=debug"),
		"cannot load the unit":             service("ExecStart="),
		"runs /opt/keelson, which":         service("ExecStart=\nExecStart=/opt/keelson \\\n  --log-level=debug"),
		"runs /opt/prepare, which":         service("ExecStartPre=+/opt/prepare"),
		"its user no-such-user":            service("User=no-such-user"),
		"WorkingDirectory has /gone":       service("WorkingDirectory=/gone"),
		"ReadWritePaths has /gone":         service("ReadWritePaths=-/optional /gone"),
		"no-such.env":                      service("EnvironmentFile=/no-such.env"),
		"requires gone.service":            func(r root) { r.write(dropIn, "[Unit]\nRequires=gone.service") },
		"may not execute " + binary:        func(r root) { assert.OK(r, os.Chmod(r.dir+binary, 0o644)) },
		"plenty":                           func(r root) { r.write(envFile, "ETCD_QUOTA_BACKEND_BYTES=plenty") },
		"NUL byte":                         func(r root) { r.write(envFile, "E\x00") },
		"use the data directory /srv/data": func(r root) { r.write(envFile, "ETCD_DATA_DIR=/srv/data") },
	} {
		t.Run(want, func(t *testing.T) {
			r := newRoot(t)
			prove := r.start()
			assert.Equal(t, prove().State, condition.Kept)
			breakIt(r)
			found := prove().Against
			if len(found) != 1 || !strings.Contains(found[0].Text, want) {
				t.Fatalf("found %v", found)
			}
			operator.Follow(t, found[0].Name, found[0].Plan[0], r.hands())
			assert.Equal(t, prove().State, condition.Kept)
		})
	}
}

// A server starts in spite of these conflicts, so they must count although they are older than its start.
func TestSandbox(t *testing.T) {
	const public = "Environment=ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:0 ETCD_ADVERTISE_CLIENT_URLS=http://a:1"
	for _, c := range []struct{ unit, backup, want string }{
		{"", "/srv/b", ""},
		{"", "/var/tmp/b", "PrivateTmp replaces /var/tmp"},
		{"ReadWritePaths=-/var/tmp/b", "/var/tmp/b", "PrivateTmp replaces /var/tmp"},
		{"BindPaths=/srv/b:/var/tmp/b", "/var/tmp/b", ""},
		{"PrivateTmp=false", "/var/tmp/b", ""},
		{"", "/run/user/b", "ProtectHome"},
		{"", "/etc/b", "ProtectSystem"},
		{"ProtectSystem=true", "/etc/b", ""},
		{"ProtectSystem=strict", "/srv/b", "ProtectSystem"},
		{"ProtectSystem=strict\nReadWritePaths=-/srv", "/srv/b", ""},
		{"ProtectSystem=strict\nReadWritePaths=-/mnt", "/link/b", ""},
		{"ProtectSystem=strict\nProtectHome=no", "/run/user/b", ""},
		{"ProtectSystem=strict", "/var/lib/keelson/b", ""},
		{"ReadOnlyPaths=/srv/b\nReadWritePaths=-/srv", "/srv/b", "ReadOnlyPaths"},
		{"InaccessiblePaths=-/srv", "/srv/b", "InaccessiblePaths"},
		{"", "/scratch/b", "PrivateTmp replaces /var/tmp"},
		{"ProtectSystem=strict\nReadWritePaths=/link", "/link/b", ""},
		{"ProtectSystem=strict\nReadWritePaths=/srv/%N", "/srv/keelson/b", ""},
		{"ProtectSystem=strict\nReadWriteDirectories=/mnt", "/mnt/b", ""},
		{"ReadOnlyPaths=/mnt\nReadWritePaths=/mnt", "/mnt/b", "ReadOnlyPaths"},
		{"PrivateNetwork=on\nNetworkNamespacePath=/run/netns/a\n" + public, "/srv/b", ""},
		{"PrivateNetwork=on", "/srv/b", ""},
		{"PrivateNetwork=on\n" + public, "/srv/b", "PrivateNetwork"},
	} {
		r := newRoot(t)
		r.write("/mnt/file", "")
		assert.OK(t, os.Symlink("mnt", r.dir+"/link"))
		r.write("/var/tmp/file", "")
		assert.OK(t, os.Symlink("var/tmp", r.dir+"/scratch"))
		r.write(envFile, "KEELSON_BACKUP_CONTINUOUS=5s\nKEELSON_BACKUP_TO="+r.dir+c.backup)
		r.write(dropIn, "[Service]\n"+c.unit)
		prove := r.start()
		found := prove().Against
		if text := fmt.Sprint(found); (len(found) == 0) != (c.want == "") || !strings.Contains(text, c.want) {
			t.Errorf("%q with %s: found %s, want %q", c.unit, c.backup, text, c.want)
		}
	}
}

func TestHarmlessChanges(t *testing.T) {
	r := newRoot(t)
	r.write("/run/systemd/system/keelson.service.d/hidden.conf", "[Service]\nReadWritePaths=/outside-of-the-sandbox")
	prove := r.start()
	r.write("/usr/lib/systemd/system/keelson.service.d/override.conf", "[Service]\nExecStart=/replaced/by/etc")
	r.write(dropIn, "[Unit]\nExecStart=/wrong/section\nRequires=data.mount\n[Service]\n#User=none\nMisspelled=1\nExecStartPre=-/optional\nWorkingDirectory=-/optional\n"+
		"Environment='ETCD_LOG_LEVEL=debug' \"A=b c\"\nExecStart=\nExecStart="+binary+" \\\n# a comment\n --log-format=json")
	if e := prove(); e.State != condition.Kept {
		t.Errorf("got %+v", e)
	}
}

// systemd accepts each of these changes, and the server starts with it.
func TestUnusualUnits(t *testing.T) {
	for _, lines := range []string{
		"EnvironmentFile=%E/keelson/keelson.env",
		"Environment=ETCD_CONFIG_FILE=%E/keelson/keelson.yaml",
		"LoadCredential=settings:/srv/keelson.yaml\nExecStart=\nExecStart=" + binary + " --config-file=%d/settings",
		"User=%N",
		"ExecStart=\nExecStart=" + binary + "\t--log-level=debug",
		"Environment=ETCD_LOG_LEVEL=debug\tETCD_LOG_FORMAT=json",
		`Environment=ETCD_ENABLE_LOG_ROTATION=true ETCD_LOG_OUTPUTS=/var/log/k.log 'ETCD_LOG_ROTATION_CONFIG_JSON={"maxsize": 10}'`,
		`Environment="ETCD_NAME=it's" ETCD_DATA_DIR=/var/lib/keelson/data`,
		"RuntimeDirectory=keelson\nWorkingDirectory=/run/keelson",
		"LogsDirectory=other keelson\nReadWritePaths=/var/log/keelson",
	} {
		r := newRoot(t)
		prove := r.start()
		r.write(dropIn, "[Service]\n"+lines)
		if e := prove(); e.State != condition.Kept {
			t.Errorf("%q: got %+v", lines, e)
		}
	}
}

// An open quote makes the following lines part of a value. The condition goes to other machines, so it must not quote that value.
func TestOpenQuoteShowsNoSecret(t *testing.T) {
	for _, name := range []string{"ETCD_QUOTA_BACKEND_BYTES", "ETCD_LOG_LEVEL", "ETCD_DATA_DIR"} {
		r := newRoot(t)
		prove := r.start()
		r.write(envFile, name+"=\"/a\nAWS_SECRET_ACCESS_KEY=hunter2\n")
		found := prove().Against
		if all := fmt.Sprint(found); len(found) != 1 || !strings.Contains(all, name) || strings.Contains(all, "hunter2") {
			t.Errorf("found %v", found)
			continue
		}
		operator.Follow(t, found[0].Name, found[0].Plan[0], r.hands())
		assert.Equal(t, prove().State, condition.Kept)
	}
}

func TestReasonOfTheLastFailure(t *testing.T) {
	record := func(pid, message, more string) string {
		return fmt.Sprintf(`{"_PID":%q,"MESSAGE":%q,"__REALTIME_TIMESTAMP":"%d"%s}`+"\n", pid, message, time.Now().UnixMicro(), more)
	}
	run := func(code string, lines ...string) (journal string) {
		for _, line := range lines {
			journal += record("77", line, "")
		}
		return journal + record("1", "keelson.service: Main process exited, code="+code, `,"EXIT_CODE":"`+code+`"`) +
			record("1", "keelson.service: Failed with result 'exit-code'.", `,"UNIT_RESULT":"exit-code"`)
	}
	const starting, failing = `{"level":"info","msg":"starting"}`, `{"level":"error","msg":"cannot start","error":"nobody foresaw this"}`
	started := record("1", "Starting keelson.service", "") + record("1", "Started keelson.service", "")
	for _, c := range []struct {
		journal, want string
		running       *installed.Running
	}{
		{"", "keelson.service has failed", nil},
		{run("exited", "earlier") + run("exited", starting, failing), "keelson.service has failed: nobody foresaw this", nil},
		{run("exited", starting, "panic: oops", "goroutine 1", "a", "b", "c"), "keelson.service has failed: panic: oops", nil},
		{run("exited", "Failed at step EXEC."), "keelson.service has failed: Failed at step EXEC", nil},
		{run("killed", failing), "keelson.service has failed: Main process exited, code=killed", nil},
		{strings.Repeat(run("exited", failing), 3), "", new(installed.Running)},
		{strings.Repeat(started+run("exited", failing), 3), "keelson.service keeps restarting, 7 times so far: nobody foresaw this", new(installed.Running)},
		{started + run("exited", failing), "", new(installed.Running)},
	} {
		m := fakesystemd.New(t, nil)
		m.Unit["SubState"], m.Unit["NRestarts"] = "auto-restart", "7"
		systemctl := m.Systemctl
		if c.running != nil {
			m.Unit["SubState"] = "running"
			systemctl = func(ctx context.Context, args ...string) (string, error) {
				out, err := m.Systemctl(ctx, args...)
				return strings.Replace(out, "=inactive", "=active", 1), err
			}
		}
		journalctl := func(context.Context, ...string) (string, error) { return c.journal, nil }
		var got string
		for _, found := range installed.FindService(t.Context(), &command.Program{Root: m.Root, Systemctl: systemctl, Journalctl: journalctl}).Obstacles(t.Context(), c.running) {
			got += found.Text
		}
		assert.Equal(t, got, c.want)
	}
}

func TestOnlyAServerWithDataNeedsItsDirectory(t *testing.T) {
	m := fakesystemd.New(t, nil)
	root{t, m.Root}.write(envFile, "")
	s := installed.FindService(t.Context(), &command.Program{Root: m.Root, Systemctl: m.Systemctl})
	assert.Equal(t, len(s.Obstacles(t.Context(), &installed.Running{DataDir: s.DataDir})), 0)
	assert.Equal(t, len(s.Obstacles(t.Context(), &installed.Running{DataDir: s.DataDir, HasData: true})), 1)
}
