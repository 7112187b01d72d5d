package fakesystemd

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/installed"
)

// Hostname is the name that the unit gives to the server.
const Hostname = "machine"

// Machine has the unit of the package. Set its fields only while no command runs.
type Machine struct {
	// Root has an empty etc/keelson, and an empty var/lib.
	Root string
	// Unit has the properties that "systemctl show" prints, beside the state.
	Unit map[string]string
	// Before is called with each verb but show. If it returns an error, systemctl fails with it. Optional.
	Before func(verb string) error

	serve func(ctx context.Context, args, environ []string) int

	mu     sync.Mutex
	calls  []string
	state  string
	cancel context.CancelFunc
	done   chan struct{}
}

// New returns a machine whose service is stopped. serve is the service: it returns its exit code when ctx ends.
func New(t testing.TB, serve func(ctx context.Context, args, environ []string) int) *Machine {
	m := &Machine{Root: t.TempDir(), serve: serve, state: "inactive"}
	for _, dir := range []string{"etc/keelson", "var/lib"} {
		if err := os.MkdirAll(filepath.Join(m.Root, dir), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	m.Unit = map[string]string{
		"LoadState":        "loaded",
		"User":             strconv.Itoa(os.Geteuid()),
		"Group":            strconv.Itoa(os.Getegid()),
		"Environment":      "ETCD_NAME=" + Hostname + " ETCD_DATA_DIR=" + m.Root + "/var/lib/keelson/data",
		"EnvironmentFiles": m.Root + "/etc/keelson/keelson.env (ignore_errors=yes)",
	}
	m.SetExecStart("/usr/bin/keelson")
	t.Cleanup(m.stop)
	return m
}

// SetExecStart changes the unit's command line, as a drop-in does.
func (m *Machine) SetExecStart(line string) {
	m.Unit["ExecStart"] = fmt.Sprintf("{ path=%s ; argv[]=%s ; ignore_errors=no ; start_time=[n/a] ; stop_time=[n/a] ; pid=0 ; code=(null) ; status=0/0 }",
		strings.Fields(line)[0], line)
}

// Calls returns the verbs so far, without show and reset-failed.
func (m *Machine) Calls() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Clone(m.calls)
}

// Systemctl is the value for Program.Systemctl.
func (m *Machine) Systemctl(_ context.Context, args ...string) (string, error) {
	verb := args[0]
	switch verb {
	case "show":
		return m.show(), nil
	case "reset-failed":
		return "", nil
	}
	m.mu.Lock()
	m.calls = append(m.calls, verb)
	m.mu.Unlock()
	if m.Before != nil {
		if err := m.Before(verb); err != nil {
			return "", err
		}
	}
	switch verb {
	case "enable":
	case "start":
		return "", m.start()
	case "stop":
		m.stop()
	default:
		return "", fmt.Errorf("unknown command verb %s", verb)
	}
	return "", nil
}

func (m *Machine) show() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	pid := 0
	if m.state == "active" {
		pid = os.Getpid()
	}
	out := fmt.Sprintf("ActiveState=%s\nMainPID=%d\n", m.state, pid)
	for name, value := range m.Unit {
		out += name + "=" + value + "\n"
	}
	return out
}

func (m *Machine) start() error {
	place, err := installed.At(&command.Program{Root: m.Root, Systemctl: m.Systemctl}, "")
	if err != nil {
		return err
	}
	launch, err := place.Launch()
	if err != nil {
		return err
	}
	if err := os.MkdirAll(place.StateDir, 0o700); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.state == "active" {
		return nil
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	m.state, m.cancel, m.done = "active", cancel, done
	go func() {
		defer close(done)
		defer cancel()
		code := m.serve(ctx, launch.Args, launch.Environ)
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.state = "inactive"; code != 0 {
			m.state = "failed"
		}
	}()
	return nil
}

func (m *Machine) stop() {
	m.mu.Lock()
	cancel, done := m.cancel, m.done
	m.mu.Unlock()
	if cancel != nil {
		cancel()
		<-done
	}
}
