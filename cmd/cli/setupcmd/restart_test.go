package setupcmd_test

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// loseDisk stops the server, and takes its keys and its data away. It returns a copy of the CA.
func (m *machine) loseDisk() (ca string) {
	if m.systemd == nil {
		m.stop()
	} else {
		_, err := m.systemd.Systemctl(m.t.Context(), "stop")
		assert.OK(m.t, err)
	}
	ca = write(m.t, m.t.TempDir()+"/ca-and-key.pem", read(m.t, m.state+"/pki/ca-and-key.pem"))
	assert.OK(m.t, errors.Join(os.RemoveAll(m.state+"/pki"), os.RemoveAll(m.state+"/data")))
	return ca
}

// withoutServers keeps the commands from finding the servers of other tests, which share this process.
func (m *machine) withoutServers() *machine {
	m.prepare = func(p *command.Program) { p.Proc = m.t.TempDir() }
	return m
}

var initLine = regexp.MustCompile(`keelson (init( --[\w=/.-]+\w)+)`)

// paste runs the keelson init that a text has.
func (m *machine) paste(text string, more ...string) output {
	m.t.Helper()
	line := initLine.FindStringSubmatch(text)
	if line == nil {
		m.t.Fatalf("there is no command in:\n%s", text)
	}
	return m.run(append(strings.Fields(line[1]), more...)...)
}

func TestOnlyDiskHasDied(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, backup := withPackage(t, "a").withoutServers(), t.TempDir()+"/backup"
	a.init("--backup-to", backup).want(t, 0)
	a.client("put", "greeting", "hello")
	settings := read(t, a.settings+"/keelson.yaml")
	a.loseDisk()

	assert.OK(t, os.Rename(backup, backup+".away"))
	if shown := a.run("status", "--local", "-w", "json").want(t, 1, "backup cannot be read"); strings.Contains(shown.stdout, "--from") {
		t.Errorf("the status advises a restore without a backup: %s", shown.stdout)
	}
	assert.OK(t, os.Rename(backup+".away", backup))

	a.run("status", "--local", "-w", "json").want(t, 1, "storage_failing", `"critical"`)
	advice := a.run("status").want(t, 1, "no keys in").stdout
	a.unchanged(func() output { return a.paste(advice, "--dry-run") }).want(t, 0, "would stay as they are")
	a.paste(advice).want(t, 0, "new CA", "All is well")
	a.paste(advice).want(t, 0, "All is well") // as after a start that has failed
	a.wantGreeting()
	assert.Equal(t, read(t, a.settings+"/keelson.yaml"), settings)
}

// No status finds a stopped server of --dir, so its start names the command.
func TestOnlyDiskOfADirectoryHasDied(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a := inDir(t, "a")
	a.init("--backup-to", t.TempDir()).want(t, 0)
	a.serve()
	a.client("put", "greeting", "hello")
	trusted := read(t, a.state+"/pki/ca.crt")
	ca := a.loseDisk()
	assert.Equal(t, a.server(t.Context(), []string{"--config-file", a.settings + "/keelson.yaml"}, nil), 1)
	advice := a.log.text.String()

	write(t, a.state+"/data/member/x", "") // the disk is back
	a.unchanged(func() output { return a.paste(advice) }).want(t, 1, "never overwritten")
	assert.OK(t, os.RemoveAll(a.state+"/data"))

	a.paste(advice, "--ca", ca).want(t, 0)
	a.serve()
	a.wantGreeting()
	assert.Equal(t, read(t, a.state+"/pki/ca.crt"), trusted)
}

// A restore on this machine would begin a second history beside the member that has the data.
func TestDiskOfASpareHasDied(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b := inDir(t, "a"), withPackage(t, "b").withoutServers()
	a.init("--backup-to", t.TempDir()).want(t, 0)
	a.serve()
	a.client("put", "greeting", "hello")
	b.join(a.invite()).want(t, 0)
	a.stop()
	b.loseDisk()
	if shown := b.run("status").want(t, 1, "also on a", "keelson member invite").stdout; initLine.MatchString(shown) {
		t.Errorf("the status advises a restore:\n%s", shown)
	}
}

func TestAnotherProgramHasThePeerPort(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	b := withPackage(t, "b").withoutServers()
	b.init().want(t, 0)
	systemctl := func(verb string) {
		_, err := b.systemd.Systemctl(t.Context(), verb)
		assert.OK(t, err)
	}
	systemctl("stop")
	client := netip.MustParseAddrPort(b.address)
	peer := netip.AddrPortFrom(client.Addr(), client.Port()+1).String()
	other, err := net.Listen("tcp", peer)
	assert.OK(t, err)
	defer other.Close()
	seen := "b cannot bind " + peer + ": address already in use"
	b.run("status").want(t, 1, seen, "ss -ltnp")

	systemctl("start") // the server waits for the port
	b.prepare = func(p *command.Program) { p.Proc = "/proc" }
	await.Success(t, "the status to name the port", func(context.Context) error {
		if out := strings.Join(strings.Fields(b.status().stdout), " "); !strings.Contains(out, seen) || !strings.Contains(out, "ss -ltnp") {
			return errors.New(out)
		}
		return nil
	})
	other.Close()
	b.client("status")
}
