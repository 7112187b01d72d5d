//go:build machines

package machines

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
)

const (
	// share is where each machine has the shared directory.
	share = "/var/backups/keelson"
	// patience limits a command or a wait. It exceeds await.Limit, because a client needs 40 seconds to give up on a dead machine.
	patience = 3 * time.Minute
)

var sites atomic.Int32

// A site is the network of one test, with its share. The test itself has the address that ends in 1.
type site struct {
	t          *testing.T
	number     int32
	share      string
	transcript strings.Builder
}

func newSite(t *testing.T) *site {
	s := &site{t: t, number: sites.Add(1), share: t.TempDir()}
	s.check(os.Chmod(s.share, 0o755))
	s.ip("link add %s type bridge", s.bridge())
	s.ip("address add %s/24 dev %s", s.address(1), s.bridge())
	s.ip("link set %s up", s.bridge())
	if *transcripts != "" {
		t.Cleanup(func() {
			s.check(os.WriteFile(filepath.Join(*transcripts, t.Name()+".txt"), []byte(s.transcript.String()), 0o644))
		})
	}
	return s
}

func (s *site) bridge() string          { return fmt.Sprint("site", s.number) }
func (s *site) address(host int) string { return fmt.Sprintf("10.0.%d.%d", s.number, host) }

func (s *site) ip(format string, args ...any) {
	s.t.Helper()
	line := fmt.Sprintf(format, args...)
	if out, err := exec.Command("ip", strings.Fields(line)...).CombinedOutput(); err != nil {
		s.t.Fatalf("ip %s: %v\n%s", line, err, out)
	}
}

func (s *site) check(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// note adds a text to the log and the transcript.
func (s *site) note(format string, args ...any) {
	s.t.Helper()
	text := strings.TrimRight(fmt.Sprintf(format, args...), "\n")
	s.t.Log(text)
	s.transcript.WriteString(text + "\n\n")
}

// await polls until check returns nil.
func (s *site) await(what string, check func(context.Context) error) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()
	s.check(await.Poll(ctx, what, check))
}

// A machine is a running systemd.
type machine struct {
	*site
	name    string
	host    int // the last number of its address
	systemd *child.Process
}

// boot starts a fresh machine, on which Keelson is not installed.
func (s *site) boot(name string, host int) *machine {
	s.t.Helper()
	cmd := exec.Command("testdata/boot", s.t.TempDir(), name, s.address(host), s.bridge(), s.share, media)
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWPID | syscall.CLONE_NEWNS | syscall.CLONE_NEWUTS | syscall.CLONE_NEWIPC | syscall.CLONE_NEWNET,
	}
	m := &machine{site: s, name: name, host: host, systemd: child.Run(s.t, cmd)}
	s.await("the boot of "+name, func(ctx context.Context) error {
		if err := m.systemd.Err(); err != nil {
			return await.GiveUp(err)
		}
		// Until then, a command would see the host's files.
		if program, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", m.systemd.Pid())); string(program) != "systemd\n" {
			return errors.New("systemd has not started")
		}
		_, err := m.try(ctx, "systemctl is-system-running --wait")
		return err
	})
	s.t.Cleanup(m.showJournal)
	return m
}

func (m *machine) showJournal() {
	if m.t.Failed() && m.systemd.Running() {
		out, _ := m.try(context.Background(), "journalctl --no-pager --output short-precise --lines 30 --unit keelson --unit kube-apiserver")
		m.t.Logf("the journal of %s ends:\n%s", m.name, out)
	}
}

func (m *machine) addr() string { return m.address(m.host) }

// destroy pulls the machine's cable and its plug. So nobody is told that its connections have ended.
func (m *machine) destroy() {
	m.t.Helper()
	m.note("(%s is destroyed)", m.name)
	m.ip("link delete %s-%d", m.bridge(), m.host)
	m.systemd.Kill()
}

// try runs a line in root's shell, without a terminal. It returns stdout and stderr together, and leaves no trace in the transcript.
func (m *machine) try(ctx context.Context, line string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, "nsenter", "--target", strconv.Itoa(m.systemd.Pid()), "--mount", "--uts", "--ipc", "--net", "--pid",
		"bash", "-o", "pipefail", "-ec", "cd; "+line)
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/tmp", "LANG=C.UTF-8"}
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s# %s: %w\n%s", m.name, line, errors.Join(ctx.Err(), err), out)
	}
	return string(out), err
}

// look is like try for a line that must succeed.
func (m *machine) look(line string) string {
	m.t.Helper()
	out, err := m.try(m.t.Context(), line)
	m.check(err)
	return strings.TrimSpace(out)
}

// run types a line that must succeed, and print all the texts.
func (m *machine) run(line string, texts ...string) string {
	m.t.Helper()
	out := m.look(line)
	m.record(line, out, texts)
	return out
}

// refuse types a line that must fail, and print all the texts.
func (m *machine) refuse(line string, texts ...string) string {
	m.t.Helper()
	out, err := m.try(m.t.Context(), line)
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || !exit.Exited() {
		m.t.Fatalf("%s# %s\n%s\ngot the error %v, want a refusal", m.name, line, out, err)
	}
	m.record(line, out, texts)
	return out
}

// repeat types a line until it succeeds. It must then print all the texts.
func (m *machine) repeat(line string, texts ...string) {
	m.t.Helper()
	var out string
	m.await("a command to succeed", func(ctx context.Context) (err error) {
		out, err = m.try(ctx, line)
		return err
	})
	m.record(line, out, texts)
}

func (m *machine) record(line, out string, texts []string) {
	m.t.Helper()
	m.note("%s# %s\n%s", m.name, line, out)
	for _, text := range texts {
		// The commands wrap their lines.
		if !strings.Contains(strings.Join(strings.Fields(out), " "), text) {
			m.t.Errorf("the output of %q lacks %q", line, text)
		}
	}
}

// path returns the name under which the test reaches a file of the machine.
func (m *machine) path(name string) string {
	return fmt.Sprintf("/proc/%d/root%s", m.systemd.Pid(), name)
}

func (m *machine) read(name string) []byte {
	m.t.Helper()
	content, err := os.ReadFile(m.path(name))
	m.check(err)
	return content
}

// install boots a machine, and installs the package.
func (s *site) install(name string, host int) *machine {
	s.t.Helper()
	m := s.boot(name, host)
	m.run("dpkg -i /mnt/keelson.deb")
	return m
}
