package setupcmd_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

func TestJoinWaitsForAThird(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b, c := withPackage(t, "a"), withPackage(t, "b"), withPackage(t, "c")
	a.init().want(t, 0, "All is well")
	a.client("put", "greeting", "hello")

	token := a.invite()
	b.unchanged(func() output { return b.join(token, "--dry-run") }).want(t, 0, "without a vote", "name: b", "Nothing was changed")
	got := b.join(token).want(t, 0, "without a vote")
	if strings.Contains(got.stdout+got.stderr+read(t, b.settings+"/keelson.yaml"), token) {
		t.Error("the token is shown")
	}
	b.join(token).want(t, 0, "already", "without a vote")
	b.join(token, "--name=other").want(t, 1, "never overwritten")
	c.unchanged(func() output { return c.join(token) }).want(t, 1, "used")

	c.stdin = "keelson join " + a.invite() + "\r\n"
	c.join("--token-file=-").want(t, 0, "3 machines", "All is well")
	b.wantGreeting()
	b.join(token).want(t, 0, "All is well")

	_, err := b.systemd.Systemctl(t.Context(), "stop")
	assert.OK(t, err)
	next := withPackage(t, "b")
	token = a.invite()
	next.insist(func() output { return next.join(token, "--dry-run") })
	next.join(token).want(t, 0, "replaces the lost member b", "All is well")
	next.wantGreeting()
}

func TestJoinMakesAPair(t *testing.T) {
	t.Parallel()
	a, b := inDir(t, "a"), withPackage(t, "b")
	mount := filepath.Join(t.TempDir(), "share")
	a.init("--witness", mount+"/witness", "--backup-to", mount+"/backups").want(t, 0)
	write(t, a.settings+"/keelson.yaml", read(t, a.settings+"/keelson.yaml")+"history-retention: 2d\n"+
		"auth-token: jwt,sign-method=HS256,priv-key="+write(t, a.settings+"/jwt", strings.Repeat("secret", 10))+"\n")
	a.serve()
	a.client("put", "greeting", "hello")
	a.client("status")
	file := write(t, filepath.Join(t.TempDir(), "token"), a.invite())

	await.Until(t, "the first upload", func() bool {
		entries, _ := os.ReadDir(mount + "/backups")
		return len(entries) > 0
	})
	assert.OK(t, os.Rename(mount, mount+".away"))
	b.join("--token-file", file).want(t, 1, "is missing on this machine", "same command")
	if _, err := os.Stat(mount); err == nil {
		t.Fatal("the share was created")
	}
	assert.OK(t, os.Rename(mount+".away", mount))

	b.join("--token-file", file).want(t, 0, "forms a pair", "All is well")
	b.wantGreeting()
	settings := read(t, b.settings+"/keelson.yaml")
	if !strings.Contains(settings, "history-retention: 2d\n") || !strings.Contains(settings, "priv-key="+b.settings+"/jwt.key") ||
		read(t, b.settings+"/jwt.key") != read(t, a.settings+"/jwt") {
		t.Errorf("b has the settings\n%s", settings)
	}
}

func TestJoinAfterEviction(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b := inDir(t, "a"), inDir(t, "b")
	a.init().want(t, 0)
	a.serve()
	b.join(a.invite()).want(t, 0, "keelson --config-file")
	a.here("member", "evict", "b", "--yes").want(t, 0)
	token := a.invite()
	b.join(token).want(t, 1, "was evicted", "set its files aside").moveFiles(t)
	b.insist(func() output { return b.join(token) })
}

func TestJoinNeedsOneToken(t *testing.T) {
	t.Parallel()
	m := inDir(t, "b")
	m.join().want(t, 2, "either")
	m.join("x", "--token-file=y").want(t, 2, "either")
	m.unchanged(func() output { return m.join("nonsense") }).want(t, 1, "no token")
}

func TestJoinOnAMember(t *testing.T) {
	t.Parallel()
	a, b, stranger := inDir(t, "a"), inDir(t, "b"), inDir(t, "x")
	for _, m := range []*machine{a, stranger} {
		m.init().want(t, 0)
		m.serve()
	}
	b.join(a.invite()).want(t, 0)
	token := a.invite()
	harmless := func(o output, texts ...string) {
		t.Helper()
		if o.want(t, 1, texts...); strings.Contains(o.stderr, "mv ") || strings.Contains(o.stderr, "stop ") {
			t.Errorf("the advice would harm a member:\n%s", o.stderr)
		}
	}
	harmless(a.here("join", token), "Run this on the new machine")
	harmless(b.here("join", token), "Run this on the new machine", "keelson --config-file")
	harmless(stranger.here("join", token), "only copy")
	harmless(a.init("--sync=relaxed"), "keelson member evict a")
	assert.OK(t, os.Remove(a.settings+"/keelson.yaml"))
	harmless(a.init(), "keelson.yaml back")
	inDir(t, "c").join(token).want(t, 0) // the token was not used up
}

// threeMachines returns a cluster whose machines have the package.
func threeMachines(t *testing.T) (a, b, c *machine) {
	a, b, c = withPackage(t, "a"), withPackage(t, "b"), withPackage(t, "c")
	a.init().want(t, 0)
	a.client("put", "greeting", "hello")
	b.join(a.invite()).want(t, 0)
	if out := c.join(a.invite()).want(t, 0, "voting member").stdout; strings.Contains(out, "evict") {
		t.Errorf("all machines run, but the output is:\n%s", out)
	}
	return a, b, c
}

func (m *machine) lose() {
	_, err := m.systemd.Systemctl(m.t.Context(), "stop")
	assert.OK(m.t, err)
}

// evictAsPrinted runs the line that a join has printed for a lost machine.
func (m *machine) evictAsPrinted(joined output, name string) {
	m.t.Helper()
	line := regexp.MustCompile(`(?m)^ +keelson (member evict ` + name + `\b.*)$`).FindStringSubmatch(joined.stdout)
	if line == nil {
		m.t.Fatalf("no line evicts %s:\n%s", name, joined.stdout)
	}
	m.insist(func() output { return m.run(append(strings.Fields(line[1]), "--yes")...) })
}

func TestJoinNamesTheLostMachine(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, _, c := threeMachines(t)
	c.lose()
	d := inDir(t, "d")
	token := a.invite()
	d.join(token).want(t, 0, "It is a spare", "c does not respond")
	d.serve()
	d.evictAsPrinted(d.join(token).want(t, 0, "already", "It is a spare"), "c")
	d.wantGreeting()
	a.client("status")
}

func TestJoinAfterARecovery(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	recovered := func(t *testing.T) *machine {
		t.Parallel()
		a, b, c := threeMachines(t)
		b.lose()
		c.lose()
		a.insist(func() output { return a.run("member", "recover", "--yes", "--data-dir="+a.state+"/data") })
		return a
	}
	t.Run("an old name", func(t *testing.T) {
		a, b := recovered(t), withPackage(t, "b")
		b.join(a.invite()).want(t, 0, "It is a voting member", "c does not respond", "keelson member evict c")
		b.wantGreeting()
	})
	// Five machines would all vote, but the cluster does not grow while two of them are gone.
	t.Run("new names", func(t *testing.T) {
		a, d, e := recovered(t), withPackage(t, "d"), withPackage(t, "e")
		d.join(a.invite()).want(t, 0, "It is a spare", "b does not respond", "c does not respond")
		joined := e.join(a.invite()).want(t, 0, "It is a spare")
		e.evictAsPrinted(joined, "b")
		e.evictAsPrinted(joined, "c")
		d.wantGreeting()
		e.wantGreeting()
		a.client("status")
	})
}
