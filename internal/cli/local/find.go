package local

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
)

// serviceUser runs deploy/systemd/keelson.service.
const serviceUser = "keelson"

// Machine is the result of a search.
type Machine struct {
	// Servers are those that the caller can trust, by process ID.
	Servers []*Server
	// PassedOver has a sentence for each other server.
	PassedOver []string
	// Instead is what the messages of Only and Absence advise. The caller may set it.
	Instead Alternative
	// partial is set if the caller may not look into all processes.
	partial bool
}

// Alternative is the flag with which a command does without the search. The zero value is --endpoints.
type Alternative struct {
	// Flag is the name, without dashes.
	Flag string
	// Value returns the flag's value for a server, or "". It may be nil.
	Value func(*serverinfo.Settings) string
}

// of returns the flag for one server, for a shell.
func (a Alternative) of(s *Server) string {
	switch {
	case a.Flag == "":
		return s.Flag()
	case a.Value == nil || a.Value(s.Settings) == "":
		return "its --" + a.Flag
	}
	return printable.Escape(condition.Command("--" + a.Flag + "=" + a.Value(s.Settings)))
}

// FlagName returns the flag with its dashes.
func (a Alternative) FlagName() string { return "--" + cmp.Or(a.Flag, "endpoints") }

// Search looks at the processes in proc, which is /proc outside of tests.
func Search(proc string) (*Machine, error) {
	trusted := []int{0, os.Geteuid()}
	if u, err := user.Lookup(serviceUser); err == nil {
		if uid, err := strconv.Atoi(u.Uid); err == nil {
			trusted = append(trusted, uid)
		}
	}
	return search(proc, trusted)
}

func search(proc string, trusted []int) (*Machine, error) {
	entries, err := os.ReadDir(proc)
	if err != nil {
		return nil, fmt.Errorf("look for a server on this machine: %w", err)
	}
	var pids []int
	for _, e := range entries {
		if pid, err := strconv.Atoi(e.Name()); err == nil {
			pids = append(pids, pid)
		}
	}
	slices.Sort(pids)
	m := &Machine{partial: os.Geteuid() != 0}
	for _, pid := range pids {
		// Other errors mean that the process has ended.
		if err := m.examine(&process{pid: pid, dir: filepath.Join(proc, strconv.Itoa(pid))}, trusted); errors.Is(err, fs.ErrPermission) {
			m.partial = true
		}
	}
	return m, nil
}

// examine adds the servers of one process. It implements rule 1.
func (m *Machine) examine(p *process, trusted []int) error {
	plates, err := p.descriptors(serverinfo.Link)
	if len(plates) == 0 {
		return err
	}
	if err := p.readUser(); err != nil {
		return err
	}
	switch {
	case !p.shares("net"):
		m.passOver(p, "runs in another network namespace: run the command in its container")
		return nil
	case !slices.Contains(trusted, p.uid):
		m.passOver(p, "belongs to the user "+p.userName()+": run the command as that user")
		return nil
	}
	for _, path := range plates {
		text, err := readPlate(path, p.uid)
		switch {
		case text.Version > serverinfo.Version:
			m.passOver(p, "is of a newer release: use that release's binary")
		case err != nil: // it is being written, or is not the process's own
		case text.Settings == nil:
			m.passOver(p, release.ErrTooOld.Error()+": use that release's binary")
		case !slices.ContainsFunc(m.Servers, func(s *Server) bool { return s.ID == text.ID }):
			m.Servers = append(m.Servers, &Server{Info: text, process: p})
		}
	}
	return nil
}

func (m *Machine) passOver(p *process, why string) {
	m.PassedOver = append(m.PassedOver, fmt.Sprintf("The server in process %d %s.", p.pid, why))
}

// readPlate checks the file's owner, because a stranger can hand a descriptor to a process of root.
func readPlate(path string, uid int) (text serverinfo.Info, _ error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return text, err
	}
	defer f.Close()
	info, err := statPlain(f)
	if err != nil {
		return text, err
	}
	if ownerOf(info) != uid {
		return text, fs.ErrPermission
	}
	err = json.NewDecoder(io.LimitReader(f, maxFileSize)).Decode(&text)
	return text, err
}

// ErrNoServer matches the error of Only if no server runs on this machine.
var ErrNoServer = errors.New("no server runs on this machine")

type absence string

func (a absence) Error() string { return string(a) }

func (absence) Is(target error) bool { return target == ErrNoServer }

// Only returns the one server. The error says why there is none, or lists several.
func (m *Machine) Only() (*Server, error) {
	switch len(m.Servers) {
	case 0:
		return nil, absence(m.Absence())
	case 1:
		return m.Servers[0], nil
	}
	lines := []string{"several servers run on this machine. Name one, without --local:"}
	for _, s := range m.Servers {
		lines = append(lines, fmt.Sprintf("  %v: %s", s, m.Instead.of(s)))
	}
	return nil, errors.New(strings.Join(lines, "\n"))
}

// Absence says in whole sentences why the search has found no server.
func (m *Machine) Absence() string {
	switch {
	case len(m.PassedOver) > 0:
		return "No server runs on this machine that the command may choose.\n" + strings.Join(m.PassedOver, "\n")
	case m.partial && m.Instead.Flag != "":
		return "No server runs on this machine that this user can see. Run the command as root, or replace --local with " + m.Instead.FlagName() + "."
	case m.partial:
		return "No server runs on this machine that this user can see. Run the command as root, start the server, or give --endpoints."
	case m.Instead.Flag != "":
		return "No server runs on this machine. For one that is stopped, replace --local with " + m.Instead.FlagName() + "."
	}
	return "No server runs on this machine. Start it, or give --endpoints for one that is elsewhere."
}

// At returns the server that has one of the endpoints, or nil.
func (m *Machine) At(endpoints []string) *Server {
	for _, s := range m.Servers {
		if slices.ContainsFunc(endpoints, s.has) {
			return s
		}
	}
	return nil
}
