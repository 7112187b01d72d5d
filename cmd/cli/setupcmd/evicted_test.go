package setupcmd_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// ownProc returns a /proc that has only this process.
func ownProc(t *testing.T) string {
	if _, err := os.Stat("/proc/self"); err != nil {
		t.Skip("the system has no /proc")
	}
	proc := t.TempDir()
	assert.OK(t, os.Symlink("/proc/self", fmt.Sprint(proc, "/", os.Getpid())))
	return proc
}

// planOf reads the plan of a server that does not serve from its info file.
func (m *machine) planOf(name condition.Name) (plan remedy.Plan) {
	proc := ownProc(m.t)
	await.Until(m.t, string(name)+" on "+m.name, func() bool {
		found, err := resolve.For(command.NewFlags(&command.Program{Proc: proc})).Search()
		assert.OK(m.t, err)
		for _, s := range found.Servers {
			for _, c := range s.Conditions {
				if c.Name == name && slices.Contains(s.ClientURLs, "https://"+m.address) {
					plan = c.Plan
				}
			}
		}
		return plan != nil
	})
	return plan
}

// leaves follows the plan of a machine that was evicted, and moves its files away.
func (m *machine) leaves() {
	m.t.Helper()
	operator.Follow(m.t, condition.Evicted, m.planOf(condition.Evicted)[0], operator.Hands{remedy.ActionStop: func(remedy.Step, string) { m.stop() }})
	m.setAside()
}

// setAside moves the settings, the keys and the data away, as the manual says. It returns their new place.
func (m *machine) setAside() (dir string) {
	dir = m.t.TempDir()
	for _, path := range []string{m.settings + "/keelson.yaml", m.state + "/pki", m.state + "/data"} {
		if err := os.Rename(path, filepath.Join(dir, filepath.Base(path))); !errors.Is(err, fs.ErrNotExist) { // Postgres needs no data directory
			assert.OK(m.t, err)
		}
	}
	return dir
}

func TestEvictedMachineComesBack(t *testing.T) {
	slow.Test(t)
	operator.Demand(t, "evicted")
	t.Parallel()
	a, b := withPackage(t, "a"), inDir(t, "b")
	a.init("--witness", t.TempDir()).want(t, 0)
	a.client("put", "greeting", "hello")
	b.join(a.invite()).want(t, 0)
	b.serve()
	b.wantGreeting()
	a.here("member", "evict", "b", "--yes").want(t, 0)
	b.leaves()
	b.join(a.invite()).want(t, 0)
	b.serve()
	b.wantGreeting()
}

// The test is not parallel, because --local needs the only server of the process.
func TestLocalFindsTheDirectory(t *testing.T) {
	a, proc := inDir(t, "a"), ownProc(t)
	a.prepare = func(p *command.Program) { p.Proc = proc }
	a.init().want(t, 0)
	a.serve()
	a.client("put", "greeting", "hello")
	a.run("cert", "issue", "app", "--out", t.TempDir(), "--local").want(t, 0)
	assert.Equal(t, a.run("get", "greeting", "--local").want(t, 0, "hello").stderr, "")
	a.run("get", "greeting", "--local", "--rev=99").want(t, 1, "Found the server a")
}

func TestRevokedCertificateIsNamed(t *testing.T) {
	t.Parallel()
	a, out := inDir(t, "a"), t.TempDir()
	a.init().want(t, 0)
	a.serve()
	a.insist(func() output { return a.here("cert", "issue", "app", "--out", out) })
	get := []string{"get", "k", "--endpoints=https://" + a.address, "--cacert=" + out + "/ca.crt", "--cert=" + out + "/client.crt", "--key=" + out + "/client.key"}
	a.insist(func() output { return a.run(get...) })
	a.here("cert", "revoke", "app").want(t, 0)
	a.run(get...).want(t, 1, `"app"`, "has been revoked")
}
