package resolve

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
)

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
