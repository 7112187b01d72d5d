package setupcmd_test

import (
	"fmt"
	"io"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// typing runs a command on a terminal, on which the keys have been typed.
func (m *machine) typing(keys string, run func() output) output {
	t := m.t
	outer, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	assert.OK(t, err)
	defer outer.Close()
	assert.OK(t, unix.IoctlSetPointerInt(int(outer.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetUint32(int(outer.Fd()), unix.TIOCGPTN)
	assert.OK(t, err)
	tty, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	assert.OK(t, err)
	_, err = outer.WriteString(keys)
	assert.OK(t, err)
	shown := make(chan []byte)
	go func() {
		text, _ := io.ReadAll(outer) // it ends with an error when tty is closed
		shown <- text
	}()
	m.prepare = func(p *command.Program) { p.Stdin, p.Stderr = tty, tty }
	defer func() { m.prepare = nil }()
	o := run()
	assert.OK(t, tty.Close())
	o.stderr = string(<-shown)
	return o
}

// unnamed runs init or join without --name. All machines of a test then have the same name.
func (m *machine) unnamed(args ...string) func() output {
	return func() output { return m.here(append(args, "--address", m.address)...) }
}

func TestJoinAsksBeforeItReplaces(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b, twin := inDir(t, "a"), inDir(t, "b"), inDir(t, "twin")
	a.init().want(t, 0)
	a.serve()
	b.unnamed("join", a.invite())().want(t, 0)
	record := read(t, a.state+"/pki/members.crt")

	token := a.invite()
	join := twin.unnamed("join", token)
	twin.unchanged(join).want(t, 1, "does not respond", "--name")
	twin.unchanged(twin.unnamed("join", token, "--dry-run")).want(t, 1, "--name")
	twin.unchanged(func() output { return twin.typing("\n", join) }).want(t, 1, "Type yes", "--name")
	if read(t, a.state+"/pki/members.crt") != record {
		t.Fatal("the machines have changed")
	}
	twin.typing("yes\n", join).want(t, 0, "replaces the lost member")
	join().want(t, 0, "already")
}

func TestInitAsksBeforeItReplaces(t *testing.T) {
	t.Parallel()
	database := pg.Database(t, pg.Run(t, pg.Options{}), "kube")
	a, twin := inDir(t, "a"), inDir(t, "twin")
	a.unnamed("init", "--datastore", database)().want(t, 0)
	stop := a.serve()
	a.insist(func() output { return a.here("cert", "issue", "client", "--out", t.TempDir()) }) // the log has the record now
	stop()

	args := []string{"init", "--datastore", database, "--ca", a.state + "/pki/ca-and-key.pem"}
	twin.unchanged(twin.unnamed(args...)).want(t, 1, a.address, "--name")
	host, err := os.Hostname()
	assert.OK(t, err)
	name, _, _ := strings.Cut(host, ".")
	twin.unnamed(append(args, "--dry-run", "--name", name)...)().want(t, 0)
	twin.typing("yes\n", twin.unnamed(args...)).want(t, 0, "is set up")
	twin.unnamed(args...)().want(t, 0)
}
