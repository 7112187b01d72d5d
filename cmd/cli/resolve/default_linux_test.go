package resolve_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli"
	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/datacmd"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// These tests run commands without --local and without an endpoint.

const (
	found      = "Found the "
	needsLocal = "uses it only with --local"
)

// withDefault runs a command whose default endpoint is a port of the test, because 127.0.0.1:2379 may belong to somebody else.
// It returns all that the command prints.
func (m *machine) withDefault(endpoint string, c *command.Command, line string) (output string, _ error) {
	m.Helper()
	var out strings.Builder
	p := &command.Program{Environ: m.environ, Proc: m.proc, Stdout: &out, Stderr: &out}
	p.Flags = command.NewFlags(p)
	runner := c.NewRunner()
	runner.Define(p.Flags)
	if !p.Flags.InEnviron("endpoints") {
		m.must(p.Flags.Value("endpoints").Set(endpoint)) // the flag does not count as given
	}
	args, err := p.Flags.Parse(strings.Fields(line))
	m.must(err)
	if err = runner.Run(m.Context(), p, args); err != nil {
		p.Failed()
		fmt.Fprintln(&out, err)
	}
	return out.String(), err
}

func (m *machine) succeeds(endpoint string, c *command.Command, line, want string) {
	m.Helper()
	if out, err := m.withDefault(endpoint, c, line); err != nil || !strings.Contains(out, want) {
		m.Errorf("%s %s: want success and %q, got:\n%s", c.Name, line, want, out)
	}
}

// findsNothing expects a failure before the command has chosen a server on this machine.
func (m *machine) findsNothing(endpoint string, c *command.Command, line, want string) {
	m.Helper()
	if out, err := m.withDefault(endpoint, c, line); err == nil || !strings.Contains(out, want) || strings.Contains(out, found) {
		m.Errorf("%s %s: want a failure with %q, got:\n%s", c.Name, line, want, out)
	}
}

type commandLine struct {
	command *command.Command
	line    string
}

func TestCommandsFindTheLocalServer(t *testing.T) {
	m, unused := newMachine(t), ports.Address(t)
	m.findsNothing(unused, cli.Get, "a", "connection refused")
	m.must(os.Mkdir("place", 0o700))
	m.serve("http://"+ports.Address(t), "--backup-to place --backup-continuous 1s")
	m.await("put a first --local", 0)
	for _, c := range []commandLine{
		{cli.Get, "a"}, {cli.Size, ""}, {cli.QuotaList, ""},
		{cli.MemberList, ""}, {datacmd.History, "a"}, {datacmd.Backup, "--backup-to other"},
	} {
		m.succeeds(unused, c.command, c.line, found)
	}
	for _, c := range []commandLine{
		{cli.Put, "a second"}, {cli.Del, "a"}, {datacmd.Rewind, "a --to 2 --apply"},
		{cli.QuotaSet, "a --keys 9"}, {cli.QuotaRemove, "a"}, {datacmd.SnapshotSave, "file"},
		{datacmd.Backup, "--backup-to other --backup-keep 1"}, {datacmd.Backup, "--backup-to other --backup-keep-for 1h"},
		{cli.MemberAdd, "b --peer-urls http://" + unused}, {cli.MemberRemove, "default"}, {cli.MemberPromote, "default"},
		{cli.MemberResize, "1 --timeout 100ms"},
	} {
		m.findsNothing(unused, c.command, c.line, needsLocal)
	}
	m.once("get a --local", 0, "first")

	// Only the connection is found. The server's other settings need --local.
	m.findsNothing(unused, datacmd.Backup, "", "--backup-to")
	m.once("restore", 2, "name the backup with --from")
}

func TestNamedEndpointIsNeverReplaced(t *testing.T) {
	m, unused, first, second := newMachine(t), ports.Address(t), ports.Address(t), ports.Address(t)
	m.serve("http://"+first, "--data-dir first")
	m.await("put a first --local", 0)
	m.findsNothing(unused, cli.Get, "a --endpoints "+unused, "connection refused")
	named := &machine{t, m.proc, []string{"ETCDCTL_ENDPOINTS=" + unused}}
	named.findsNothing(unused, cli.Get, "a", "connection refused")

	m.serve("http://"+second, "--data-dir second")
	m.await("put a second --endpoints "+second, 0)
	m.findsNothing(unused, cli.Get, "a", "several servers")
	m.succeeds(second, cli.Get, "a", "second")
	m.succeeds(second, cli.Del, "a", "1")
	m.succeeds(first, cli.Get, "a", "first")
}

func TestCredentialsStayWithTheDefaultEndpoint(t *testing.T) {
	m, unused, address := newMachine(t), ports.Address(t), ports.Address(t)
	testcert.NewDir(t, ".").Issue("mine")
	m.write("password", "secret")
	m.serve("http://"+address, "--initial-root-password-file password")
	m.await("put a b --local", 0)
	for _, flags := range []string{"--user root:secret", "--cert mine.crt --key mine.key"} {
		m.findsNothing(unused, cli.Get, "a "+flags, "connection refused")
	}
	inVariable := &machine{t, m.proc, []string{"ETCDCTL_USER=root:secret"}}
	inVariable.findsNothing(unused, cli.Get, "a", "connection refused")

	// The server's own password opens it for reading, but not for a delete.
	m.succeeds(address, cli.Get, "a", found)
	m.findsNothing(address, cli.Del, "a", needsLocal)

	// A caller with a certificate has said who it is, and does not become root.
	withCertificate := &machine{t, m.proc, []string{"ETCDCTL_CERT=mine.crt", "ETCDCTL_KEY=mine.key"}}
	if out, err := withCertificate.withDefault(address, cli.Get, "a"); err == nil || !strings.Contains(out, found) {
		t.Errorf("want a refusal by the server that was found, got:\n%s", out)
	}
}

func TestStoreCommandsFindTheLocalHost(t *testing.T) {
	m, unused := newMachine(t), ports.Address(t)
	testcert.NewDir(t, ".").Issue("host", "127.0.0.1")
	m.start("host --data-dir data --cert-file host.crt --key-file host.key --listen-client-urls https://" + ports.Address(t))
	m.await("store create red --client-ca ca.crt --local", 0)
	m.succeeds(unused, cli.StoreList, "", found)
	m.succeeds(unused, cli.StoreShow, "red", found)

	const quickly = " --dial-timeout 1ms"
	for _, c := range []commandLine{
		{cli.StoreDelete, "red"}, {cli.StoreSuspend, "red"}, {cli.StoreAccept, "red"}, {cli.StoreRestore, "red"}, {cli.StoreRecover, ""},
		{cli.StoreReclaim, "red"},
	} {
		m.findsNothing(unused, c.command, c.line+quickly, needsLocal)
	}
	m.findsNothing(unused, cli.StoreList, "--data-dir other"+quickly, "no host responds")
	m.must(os.Mkdir("default.etcd", 0o700)) // its host may be starting
	m.findsNothing(unused, cli.StoreList, quickly, "no host responds")
}
