package setupcmd_test

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli"
	"github.com/keelson-io/keelson/cmd/cli/command"
	platform "github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/fakesystemd"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// A test whose service has another user must not be parallel, because the checks change the user of the process.

// machine runs commands and one server. It has either a directory or the package.
type machine struct {
	t             *testing.T
	name, address string
	// settings and state are the same with --dir.
	settings, state string
	systemd         *fakesystemd.Machine
	environ         []string
	stdin           string
	log             serverLog
	stop            func() // stops the last server of serve
	// prepare changes the Program of each command. Optional.
	prepare func(*command.Program)
	// system is the server's network and clock.
	system platform.Machine
}

type serverLog struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *serverLog) Write(data []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(data)
}

func freeAddress(t *testing.T) (client, peer string) {
	port, err := ports.Pair()
	assert.OK(t, err)
	return ports.At(port), ports.At(port + 1)
}

func newMachine(t *testing.T, name string) *machine {
	m := &machine{t: t, name: name, system: bubble.Machine(t)}
	m.address, _ = freeAddress(t)
	t.Cleanup(func() {
		if text := m.log.text.String(); t.Failed() {
			t.Logf("the log of %s ends:\n%s", name, text[max(0, len(text)-4000):])
		}
	})
	return m
}

func inDir(t *testing.T, name string) *machine {
	m := newMachine(t, name)
	m.settings = filepath.Join(t.TempDir(), name)
	m.state = m.settings
	return m
}

func withPackage(t *testing.T, name string) *machine {
	m := newMachine(t, name)
	m.systemd = fakesystemd.New(t, m.server)
	m.settings, m.state = m.path("etc/keelson"), m.path("var/lib/keelson")
	write(t, m.settings+"/keelson.env", read(t, "../../../deploy/systemd/keelson.env"))
	return m
}

// path returns a path in the package's root.
func (m *machine) path(name string) string { return filepath.Join(m.systemd.Root, name) }

func (m *machine) server(ctx context.Context, args, environ []string) int {
	return cli.Run(ctx, &command.Program{Args: args, Environ: environ, Stdout: &m.log, Stderr: &m.log, Machine: m.system})
}

// serve starts the server of a directory.
func (m *machine) serve() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var done sync.WaitGroup
	done.Go(func() { m.server(ctx, []string{"--config-file", m.settings + "/keelson.yaml"}, nil) })
	stop = func() {
		cancel()
		done.Wait()
	}
	m.stop = stop
	m.t.Cleanup(stop)
	return stop
}

type output struct {
	code           int
	stdout, stderr string
}

func (m *machine) run(args ...string) output {
	var stdout, stderr strings.Builder
	p := &command.Program{Args: args, Environ: m.environ, Stdin: strings.NewReader(m.stdin), Stdout: &stdout, Stderr: &stderr, Machine: bubble.Machine(m.t)}
	if m.systemd != nil {
		p.Root, p.Systemctl = m.systemd.Root, m.systemd.Systemctl
	}
	if m.prepare != nil {
		m.prepare(p)
	}
	return output{cli.Run(m.t.Context(), p), stdout.String(), stderr.String()}
}

// here runs a command that takes --dir.
func (m *machine) here(args ...string) output {
	if m.systemd == nil {
		args = append(args, "--dir", m.settings)
	}
	return m.run(args...)
}

func (m *machine) init(args ...string) output {
	return m.here(append([]string{"init", "--name", m.name, "--address", m.address}, args...)...)
}

func (m *machine) join(args ...string) output {
	return m.here(append([]string{"join", "--name", m.name, "--address", m.address}, args...)...)
}

// client repeats a command of a client until it succeeds.
func (m *machine) client(args ...string) string {
	m.t.Helper()
	return m.insist(func() output { return m.call(args...) })
}

// call runs a command of a client once.
func (m *machine) call(args ...string) output {
	pki := m.state + "/pki/"
	return m.run(append(args, "--endpoints=https://"+m.address, "--cacert="+pki+"ca.crt", "--cert="+pki+"admin.crt", "--key="+pki+"machine.key")...)
}

func (m *machine) status() output { return m.call("status") }

// with returns the text of a keelson.yaml after edits. "KEY: VALUE" sets a key, and "KEY:" removes it.
func with(settings string, edits ...string) string {
	for _, edit := range edits {
		key, value, _ := strings.Cut(edit, ":")
		settings = regexp.MustCompile(`(?m)^`+key+`:.*\n`).ReplaceAllString(settings, "")
		if value != "" {
			settings += edit + "\n"
		}
	}
	return settings
}

func (m *machine) invite() string {
	m.t.Helper()
	return strings.Fields(m.insist(func() output { return m.here("member", "invite") }))[2]
}

func (m *machine) insist(run func() output) (stdout string) {
	m.t.Helper()
	await.Success(m.t, "a command on "+m.name, func(context.Context) error {
		o := run()
		if stdout = o.stdout; o.code != 0 {
			return errors.New(o.stdout + o.stderr)
		}
		return nil
	})
	return stdout
}

func (m *machine) wantGreeting() {
	m.t.Helper()
	if got := m.client("get", "greeting", "--print-value-only"); got != "hello\n" {
		m.t.Errorf("%s has the greeting %q", m.name, got)
	}
}

// files returns the machine's files with their contents.
func (m *machine) files() map[string]string {
	root, all := filepath.Dir(m.settings), map[string]string{}
	if m.systemd != nil {
		root = m.systemd.Root
	}
	assert.OK(m.t, filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if all[path] = ""; err == nil && d.Type().IsRegular() {
			all[path] = read(m.t, path)
		}
		return err
	}))
	return all
}

// unchanged fails the test if a command changes a file of the machine.
func (m *machine) unchanged(run func() output) output {
	m.t.Helper()
	before := m.files()
	o := run()
	if !maps.Equal(before, m.files()) {
		m.t.Errorf("a command has changed files: %+v", o)
	}
	return o
}

// want ends the test unless a command has the exit code, and has printed all the texts.
func (o output) want(t *testing.T, code int, texts ...string) output {
	t.Helper()
	all := o.stdout + o.stderr
	all += strings.Join(strings.Fields(all), " ") // the length of a path decides where a line is broken
	for _, text := range append(texts, "") {
		if o.code != code || !strings.Contains(all, text) {
			t.Fatalf("got the exit code %d, want %d and %q:\n%s%s", o.code, code, text, o.stdout, o.stderr)
		}
	}
	return o
}

// moveFiles runs the mkdir and mv that a refusal has printed.
func (o output) moveFiles(t *testing.T) {
	t.Helper()
	script := strings.Join(regexp.MustCompile(`(?m)^  (mkdir|mv) .*$`).FindAllString(o.stderr, -1), "\n")
	if out, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil || script == "" {
		t.Fatalf("%q: %v: %s", script, err, out)
	}
}

func read(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	return string(data)
}

func write(t *testing.T, path, text string) string {
	t.Helper()
	assert.OK(t, os.MkdirAll(filepath.Dir(path), 0o755))
	assert.OK(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}
