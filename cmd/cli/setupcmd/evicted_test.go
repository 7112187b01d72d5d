package setupcmd_test

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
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

// follow carries out one way of a plan. choices has the operator's value for each word in capitals.
func (m *machine) follow(name condition.Name, way int, choices map[string]string, others ...*machine) {
	m.t.Helper()
	operator.Follow(m.t, name, m.planOf(name)[way], operator.Hands{
		remedy.ActionStop: func(remedy.Step, string) { m.stop() },
		remedy.ActionMoveAway: func(step remedy.Step, _ string) {
			assert.OK(m.t, os.Rename(step.Target, filepath.Join(m.t.TempDir(), "away")))
		},
		remedy.ActionRun: func(step remedy.Step, on string) {
			var args []string
			for _, word := range step.Words[1:] {
				args = append(args, cmp.Or(choices[word], word))
			}
			if i := slices.IndexFunc(others, func(other *machine) bool { return other.name == on }); i >= 0 {
				choices["TOKEN"] = strings.Fields(others[i].insist(func() output { return others[i].run(args...) }))[2]
				return
			}
			m.run(args...).want(m.t, 0)
		},
	})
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
	b.follow(condition.Evicted, 1, map[string]string{}, a)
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
