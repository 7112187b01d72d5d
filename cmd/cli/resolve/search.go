package resolve

import (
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
	"sync"
	"syscall"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/serverinfo"
)

// This file finds the servers that run on this machine, by their info files.

// serviceUser runs deploy/systemd/keelson.service.
const serviceUser = "keelson"

// Machine is the result of a search.
type Machine struct {
	// Servers are those that the caller can trust, by process ID.
	Servers []*Server
	// passedOver has a sentence for each other server. It shows only the process ID and the user, because the rest may be forged.
	passedOver []string
	// partial is set if the caller may not look into all processes.
	partial bool
}

// Search returns the servers that run on this machine now. It trusts those of the caller, of root, and of the user of keelson.service.
// It finds none if Program.Proc is empty.
func (r *Resolver) Search() (*Machine, error) {
	if r.flags.Program.Proc == "" {
		return new(Machine), nil
	}
	trusted := []int{0, os.Geteuid()}
	if u, err := user.Lookup(serviceUser); err == nil {
		if uid, err := strconv.Atoi(u.Uid); err == nil {
			trusted = append(trusted, uid)
		}
	}
	return search(r.flags.Program.Proc, trusted)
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

// examine adds the servers of one process. Any user can create an info file, and could lead root's commands to a server of its own. So
// the process must belong to a trusted user. It must also share the caller's network, which keeps ordinary containers out.
func (m *Machine) examine(p *process, trusted []int) error {
	files, err := p.descriptors(serverinfo.Link)
	if len(files) == 0 {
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
	for _, path := range files {
		info, err := readInfo(path, p.uid)
		switch {
		case info.Version > serverinfo.Version:
			m.passOver(p, "is of a newer release: use that release's binary")
		case err != nil: // it is being written, or is not the process's own
		case info.Settings == nil:
			m.passOver(p, release.ErrTooOld.Error()+": use that release's binary")
		case !slices.ContainsFunc(m.Servers, func(s *Server) bool { return s.ID == info.ID }):
			m.Servers = append(m.Servers, &Server{Info: info, process: p})
		}
	}
	return nil
}

func (m *Machine) passOver(p *process, why string) {
	m.passedOver = append(m.passedOver, fmt.Sprintf("The server in process %d %s.", p.pid, why))
}

// readInfo checks the file's owner, because a stranger can hand a descriptor to a process of root.
func readInfo(path string, uid int) (info serverinfo.Info, _ error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return info, err
	}
	defer f.Close()
	stat, err := statPlain(f)
	if err != nil {
		return info, err
	}
	if ownerOf(stat) != uid {
		return info, fs.ErrPermission
	}
	err = json.NewDecoder(io.LimitReader(f, maxFileSize)).Decode(&info)
	return info, err
}

// ErrNoServer matches the error of --local if no server runs on this machine.
var ErrNoServer = errors.New("no server runs on this machine")

type absence string

func (a absence) Error() string { return string(a) }

func (absence) Is(target error) bool { return target == ErrNoServer }

// only returns the one server. The error says why there is none, or lists several. It advises the flag that instead names.
func (m *Machine) only(instead string) (*Server, error) {
	switch len(m.Servers) {
	case 0:
		return nil, absence(m.Absence(instead))
	case 1:
		return m.Servers[0], nil
	}
	lines := []string{"several servers run on this machine. Name one, without --local:"}
	for _, s := range m.Servers {
		lines = append(lines, fmt.Sprintf("  %v: %s", s, s.flagFor(instead)))
	}
	return nil, errors.New(strings.Join(lines, "\n"))
}

// Absence says in whole sentences why the search has found no server. It advises the flag that instead names.
func (m *Machine) Absence(instead string) string {
	switch {
	case len(m.passedOver) > 0:
		return "No server runs on this machine that the command may choose.\n" + strings.Join(m.passedOver, "\n")
	case m.partial && instead != "endpoints":
		return "No server runs on this machine that this user can see. Run the command as root, or replace --local with --" + instead + "."
	case m.partial:
		return "No server runs on this machine that this user can see. Run the command as root, start the server, or give --endpoints."
	case instead != "endpoints":
		return "No server runs on this machine. For one that is stopped, replace --local with --" + instead + "."
	}
	return "No server runs on this machine. Start it, or give --endpoints for one that is elsewhere."
}

// HasOthers reports whether a server runs on the machine that the command may not choose.
func (m *Machine) HasOthers() bool { return len(m.passedOver) > 0 }

// With returns the server that uses the store of these options, or nil. Several servers share a database, so the name counts there too.
func (m *Machine) With(o *config.Options) *Server {
	for _, s := range m.Servers {
		db := s.Settings.Database
		sameDir := o.Datastore == "" && s.Settings.DataDir == restore.Absolute(o.DataDir)
		sameSchema := db != nil && db.URL == datastore.PublicURL(o.Datastore) && db.Name == o.DatastoreName
		if sameDir || sameSchema && s.Name == o.Name {
			return s
		}
	}
	return nil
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

const (
	// maxDescriptors bounds the search in one process. A server opens its info file and its ports before it has clients.
	maxDescriptors = 4096
	maxFileSize    = 4 << 20
)

// process is what the kernel says about a process.
type process struct {
	pid int
	dir string // in /proc

	// readUser sets these fields.
	uid, gid int
	groups   []int

	// copies holds the *os.File behind each path that Server.file has made.
	copies sync.Map
}

// descriptors returns the paths of the descriptors whose link has this target.
func (p *process) descriptors(target string) (paths []string, _ error) {
	dir, err := os.Open(filepath.Join(p.dir, "fd"))
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	names, err := dir.Readdirnames(maxDescriptors)
	for _, name := range names {
		path := filepath.Join(dir.Name(), name)
		switch link, err := os.Readlink(path); {
		case errors.Is(err, fs.ErrPermission):
			return nil, err
		case link == target:
			paths = append(paths, path)
		}
	}
	return paths, err
}

// readUser takes the real IDs, which name whoever has started the process.
func (p *process) readUser() error {
	status, err := os.ReadFile(filepath.Join(p.dir, "status"))
	if err != nil {
		return err
	}
	numbers := map[string][]int{}
	for line := range strings.Lines(string(status)) {
		name, values, _ := strings.Cut(line, ":")
		for value := range strings.FieldsSeq(values) {
			if n, err := strconv.ParseInt(value, 10, 64); err == nil {
				numbers[name] = append(numbers[name], int(n)) // on 32 bits a high user ID wraps, as in os.Getuid
			}
		}
	}
	if len(numbers["Uid"]) == 0 || len(numbers["Gid"]) == 0 {
		return fmt.Errorf("process %d has no user", p.pid)
	}
	p.uid = numbers["Uid"][0]
	p.gid = numbers["Gid"][0]
	p.groups = numbers["Groups"]
	return nil
}

func (p *process) userName() string {
	id := strconv.Itoa(p.uid)
	if u, err := user.LookupId(id); err == nil {
		return u.Username
	}
	return id
}

// shares reports whether the process is in the caller's namespace of a kind. On a kernel without those, both links are missing.
func (p *process) shares(kind string) bool {
	own, _ := os.Readlink("/proc/self/ns/" + kind)
	its, _ := os.Readlink(filepath.Join(p.dir, "ns", kind))
	return own == its
}

var errNotPlain = errors.New("not a small regular file")

// statPlain refuses a file whose reading might not end.
func statPlain(f *os.File) (fs.FileInfo, error) {
	info, err := f.Stat()
	if err == nil && (!info.Mode().IsRegular() || info.Size() > maxFileSize) {
		err = fmt.Errorf("%s is %w", f.Name(), errNotPlain)
	}
	return info, err
}

// nameOfOpen returns a path that leads to f, whatever happens to its own name.
func nameOfOpen(f *os.File) string { return fmt.Sprintf("/proc/self/fd/%d", f.Fd()) }
