package resolve_test

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/cmd/cli"
	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// machine runs commands that see only this process. The servers run in it too, so the tests must not be parallel.
type machine struct {
	*testing.T
	proc    string
	environ []string
}

func newMachine(t *testing.T) *machine {
	m := &machine{T: t, proc: t.TempDir(), environ: []string{"ETCDCTL_DIAL_TIMEOUT=1m"}}
	if err := os.Symlink("/proc/self", fmt.Sprint(m.proc, "/", os.Getpid())); err != nil {
		t.Fatal(err)
	}
	t.Chdir(t.TempDir())
	return m
}

func (m *machine) start(line string) (stop func()) {
	ctx, cancel := context.WithCancel(m.Context())
	var running sync.WaitGroup
	running.Go(func() {
		cli.Run(ctx, &command.Program{Args: strings.Fields(line), Stdout: io.Discard, Stderr: io.Discard})
	})
	stop = func() {
		cancel()
		running.Wait()
	}
	m.Cleanup(stop)
	return stop
}

func (m *machine) serve(url, flags string) (stop func()) {
	return m.start(fmt.Sprintf("--listen-client-urls %s --advertise-client-urls %[1]s --listen-peer-urls http://%s --bcrypt-cost 4 %s", url, ports.Address(m), flags))
}

// await repeats a command until it has this exit code, and prints all the texts.
func (m *machine) await(line string, code int, texts ...string) {
	m.Helper()
	await.Success(m, line, func(ctx context.Context) error { return m.try(ctx, line, code, texts) })
}

// once is like await, but the first run counts.
func (m *machine) once(line string, code int, texts ...string) {
	m.Helper()
	if err := m.try(m.Context(), line, code, texts); err != nil {
		m.Errorf("%s: %v", line, err)
	}
}

func (m *machine) try(ctx context.Context, line string, code int, texts []string) error {
	var out strings.Builder
	got := cli.Run(ctx, &command.Program{Args: strings.Fields(line), Environ: m.environ, Proc: m.proc, Stdout: &out, Stderr: &out})
	all := out.String() + strings.Join(strings.Fields(out.String()), " ") // the length of a path decides where a line is broken
	if got != code || slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(all, text) }) {
		return fmt.Errorf("want the exit code %d and %q, got %d and:\n%s", code, texts, got, &out)
	}
	if strings.Contains(out.String(), "/proc/self/fd") {
		return fmt.Errorf("a file lacks its real name:\n%s", &out)
	}
	return nil
}

func (m *machine) write(path, text string) {
	m.Helper()
	m.must(os.WriteFile(path, []byte(text), 0o600))
}

func (m *machine) must(err error) {
	m.Helper()
	if err != nil {
		m.Fatal(err)
	}
}

// client returns the client of a command such as status, but with another default endpoint.
func (m *machine) client(usual string, args ...string) *resolve.Client {
	c, f := &resolve.Client{}, command.NewFlags(&command.Program{Environ: m.environ, Proc: m.proc, Stderr: io.Discard})
	c.Define(f)
	if !f.InEnviron("endpoints") {
		c.Endpoints = usual
	}
	if _, err := f.Parse(args); err != nil {
		m.Fatal(err)
	}
	return c
}

func (m *machine) reaches(c *resolve.Client, flags string) {
	m.Helper()
	conn, _, err := c.Connect(m.Context())
	if err != nil {
		m.Fatal(err)
	}
	defer conn.Close()
	_, err = pb.NewKVClient(conn).Range(m.Context(), &pb.RangeRequest{Key: []byte("a")})
	if got := strings.Join(c.ConnectionFlags(), " "); err != nil || got != flags {
		m.Errorf("got the flags %q and the error %v, want %q", got, err, flags)
	}
}

func TestCertificates(t *testing.T) {
	m, address := newMachine(t), ports.Address(t)
	pki := testcert.NewDir(t, ".")
	pki.Save("server", testcert.Root("another").Server("elsewhere.example"))
	// The status would report an advertised host that the certificate lacks.
	advertise := " --advertise-client-urls https://0.0.0.0" + address[strings.LastIndex(address, ":"):]
	m.serve("https://"+address, "--cert-file server.crt --key-file server.key --trusted-ca-file ca.crt --client-cert-auth"+advertise)
	m.await("status --local", 1, "give --cert and --key", "server.crt")
	pki.Issue("mine")
	m.await("status --local --cert mine.crt --key mine.key", 0)
	pki.Issue("server", "elsewhere.example")
	m.await("put a b --local", 0)
	m.once("get a --local --rev 99", 1, "Found the server default", "server.crt")
	pki.Issue("healthcheck-client")
	for _, line := range []string{"status", "top", "get a", "history a", "size", "member list", "quota list", "snapshot save file"} {
		m.await(line+" --local", 0)
	}
	m.once("get a --local --rev 99", 1, "healthcheck-client.crt")
	m.once("migrate --local --to snapshot:copy.db --quiet-time 1ms", 0, "1 key")
	m.once("migrate --local --check --to snapshot:copy.db", 0)
	m.once("migrate --local --from file --to snapshot:other.db", 2, "excludes --from")
	m.await("status --local --cacert ca.crt", 1, "is not valid for 127.0.0.1")
	m.reaches(m.client(address), "--local")
	m.reaches(m.client(address, "--cert=mine.crt", "--key=mine.key"), "--local --cert=mine.crt --key=mine.key")
}

// TestConditionsWithoutAnswer has a server whose port refuses the caller.
func TestConditionsWithoutAnswer(t *testing.T) {
	m, url := newMachine(t), "https://"+ports.Address(t)
	testcert.NewDir(t, ".").Save("server", testcert.SelfSigned("server", testcert.Expired))
	m.serve(url, "--cert-file server.crt --key-file server.key")
	m.await("status --local", 1, "certificate_expiring")
	m.await("status --endpoints "+url, 1, "this machine's clock says", "certificate_expiring")
}

// The files change after the start, so the server has not noticed their faults.
func TestLockedOutByServersFiles(t *testing.T) {
	m, url := newMachine(t), "https://"+ports.Address(t)
	pki := testcert.NewDir(t, ".")
	ca := testcert.Root("ca")
	pki.Save("ca", ca)
	pki.Save("mine", ca.Client("mine"))
	pki.Save("server", ca.Server("127.0.0.1", testcert.BothUses))
	m.serve(url, "--cert-file server.crt --key-file server.key --trusted-ca-file ca.crt --client-cert-auth")
	m.await("put a b --local", 0)

	m.write("server.key", ca.Client("other").KeyPEM())
	m.once("get a --local", 1, "/server.crt and /", "/server.key: ")
	m.once("status --local --report report.tar.gz", 1, "certificate_unusable", "/server.key: ", "Wrote report.tar.gz")

	const mine = " --cert=mine.crt --key=mine.key"
	pki.Save("server", ca.Server("127.0.0.1", testcert.BothUses, testcert.Expired))
	m.once("status --local", 1, "certificate_expiring", "/server.crt has expired", "renewed", "together with --local")
	m.once("status --endpoints "+url+mine, 1, "/server.crt has expired", "run: keelson status --local"+mine)
	m.once("status --local --cacert mine.crt"+mine, 1, "run: keelson status --local"+mine)
	m.once("status --local"+mine, 1, "The store has 1 key")
}

func TestRootPassword(t *testing.T) {
	m, address := newMachine(t), ports.Address(t)
	if err := os.WriteFile("password", []byte("secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	m.serve("http://"+address, "--initial-root-password-file password")
	m.await("status --local", 0)
	m.once("get a --local --rev 99", 1, "Logging in as root")
	m.once("migrate --local --to snapshot:copy.db --quiet-time 1ms", 0)
	m.once("migrate --local --to http://"+address+" --merge --dry-run", 1, "--to-user") // the target does not get the borrowed password
	m.once("migrate --local --user= --to http://"+address+" --merge --dry-run", 1, "--to-user")
	m.await("get a --local --user root:wrong", 1, "authentication failed")
	m.reaches(m.client(address), "--local")
	m.reaches(m.client(address, "--user=root:secret"), "--user=root")
}

func TestWhenToLook(t *testing.T) {
	m, unused, second := newMachine(t), ports.Address(t), ports.Address(t)
	m.await("get a --local", 1, "No server runs")
	m.await("get a --local --endpoints "+unused, 2, "exclude each other")
	stop := m.start("kine --endpoint sqlite://state.db --listen-address unix://kine.sock --metrics-bind-address 0")
	m.await("status --local", 0, "/kine.sock")
	m.await("store list --local", 1, "is not a 'keelson host'")
	m.reaches(m.client(unused), "--local")

	m.await("status --endpoints "+unused, 1, "run: keelson status --local")
	named := &machine{t, m.proc, []string{"ETCDCTL_ENDPOINTS=" + unused}}
	named.await("top", 1, "refused")
	named.await("top --local", 0)

	m.serve("http://"+second, "")
	m.await("status --endpoints "+second, 0)
	m.await("del a --local", 1, "several servers", "--endpoints=http://"+second, "--endpoints=unix:///")
	if _, err := m.client(unused).Dialer(); err == nil {
		t.Error("one of several servers was chosen")
	}
	m.reaches(m.client(second), "")
	stop()
	m.await("status --local", 0, second)
}

func TestHost(t *testing.T) {
	m := newMachine(t)
	testcert.NewDir(t, ".").Issue("host", "127.0.0.1")
	m.start("host --data-dir data --cert-file host.crt --key-file host.key --listen-client-urls https://" + ports.Address(t))
	m.await("store list --local", 0)
	m.await("top --local", 0)
	m.await("get a --local", 1, "a host has many stores")
}

func TestWaitingServer(t *testing.T) {
	slow.Test(t)
	m, url := newMachine(t), "http://"+ports.Address(t)
	a, b := "a=http://"+ports.Address(t), "b=http://"+ports.Address(t)
	flags := "--data-dir data --listen-client-urls " + url + " --backup-to . --backup-continuous 1s --peers " + a

	stop := m.start(flags + "," + b + " --name a")
	m.await("status --local", 1, "waiting", "a does not serve yet", " b")
	m.once("backup list --local", 0, "There are no backups")
	stop()
	stop = m.start(flags + " --name a")
	m.await("status --local", 0)
	m.once("member recover --local --dry-run", 1, "leader")
	stop()

	m.start(flags + "," + b + " --name b")
	m.await("status --local", 1, "(wrong_volume", "belongs to a", "Not well")
	m.await("status --local -w json", 1, `"wrong_volume"`)
	m.await("status --endpoints "+url, 1, "(wrong_volume")
	m.await("status --local --report report.tar.gz", 1, "(wrong_volume", "Wrote report.tar.gz", "does not serve")
	m.await("top --local", 1, "belongs to a")
}
