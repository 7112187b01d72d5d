package installed_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/fakesystemd"
)

// obstacle returns what a command finds on a machine whose server runs, or the zero value.
func obstacle(t *testing.T, m *fakesystemd.Machine, running installed.Running) condition.Condition {
	found := installed.FindService(t.Context(), &command.Program{Root: m.Root, Systemctl: m.Systemctl}).Obstacles(t.Context(), &running)
	return append(found, condition.Condition{})[0]
}

func TestObstacles(t *testing.T) {
	for _, c := range []struct{ property, value, env, text, way string }{
		{property: "UnitFileState", value: "disabled", text: "is disabled", way: "systemctl enable keelson"},
		{property: "LoadState", value: "masked", text: "is masked", way: "systemctl unmask keelson"},
		{property: "LoadState", value: "bad-setting", text: "cannot load", way: "systemd-analyze verify keelson.service"},
		{property: "EnvironmentFiles", value: "/no-such.env (ignore_errors=no)", text: "no such file", way: "Put /no-such.env back"},
		{env: "ETCD_QUOTA_BACKEND_BYTES=plenty", text: "plenty", way: "keelson.env"},
		{env: "E\x00", text: "NUL byte", way: "keelson.env"},
		{env: "ETCD_DATA_DIR=/srv/data", text: "use the data directory /srv/data"},
		// An open quote makes the following lines part of a value, which may be secret.
		{env: "ETCD_LOG_LEVEL=\"a\nAWS_SECRET_ACCESS_KEY=hunter2\n", text: "ETCD_LOG_LEVEL has several lines", way: "keelson.env"},
		{env: "ETCD_DATA_DIR=\"/a\nAWS_SECRET_ACCESS_KEY=hunter2\n", text: "ETCD_DATA_DIR has several lines", way: "keelson.env"},
	} {
		place, m := packagePlace(t)
		write(t, place.EnvFile, c.env)
		running := installed.Running{DataDir: place.DataDir}
		if c.property != "" {
			assert.Equal(t, obstacle(t, m, running).Text, "")
			m.Unit[c.property] = c.value
		}
		found := obstacle(t, m, running)
		if !strings.Contains(found.Text, c.text) || !strings.Contains(found.Plan.String(), c.way) || strings.Contains(found.Text, "hunter2") {
			t.Errorf("%+v: found %v", c, found)
		}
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
	place, m := packagePlace(t)
	write(t, place.EnvFile, "")
	assert.Equal(t, obstacle(t, m, installed.Running{DataDir: place.DataDir}).Text, "")
	assert.Equal(t, obstacle(t, m, installed.Running{DataDir: place.DataDir, HasData: true}).Name, condition.RestartUnsafe)
}
