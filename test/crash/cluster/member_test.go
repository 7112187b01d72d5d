package cluster

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/crash/lab"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// member is a server and its network namespace. The server may be stopped.
type member struct {
	*launch.Server
	Host        *lab.Host
	up          bool     // the server was started, and the test has not ended it since
	disk        string   // mount point of the member's small disk, if any
	separateWAL bool     // the small disk holds only the Raft log
	clock       string   // the file with the wall clock's offset (CLOCK_FILE, see test/kit/clock)
	extra       []string // extra flags for joining the cluster
}

func newMember(t *testing.T, name string, h *lab.Host) *member {
	return &member{Host: h, Server: launch.Prepare(t, launch.Options{
		Binary: *serverName, Name: name, Endpoint: h.Address() + ":2379", PeerURL: "http://" + h.Address() + ":2380",
		Child: child.Options{Enter: h.Enter}, StopTimeout: 30 * time.Second,
	})}
}

// configure sets the member's flags. state is the value of --initial-cluster-state.
func (m *member) configure(state string, cluster []*member, more ...string) {
	var all []*launch.Server
	for _, o := range cluster {
		all = append(all, o.Server)
	}
	m.InitialCluster = launch.Peers(all...)
	m.Flags = slices.Concat([]string{"--initial-cluster-state=" + state}, strings.Fields(*serverFlags), more)
	if m.separateWAL {
		m.Flags = append(m.Flags, "--wal-dir="+filepath.Join(m.disk, "wal"))
	} else if m.disk != "" {
		m.DataDir = filepath.Join(m.disk, "data")
	}
}

// start starts the process and returns at once.
func (m *member) start() error {
	if err := errors.Join(m.checkAlive(), m.Launch()); err != nil {
		return err
	}
	m.up = true
	return nil
}

// checkAlive returns an error if the process exited unexpectedly.
func (m *member) checkAlive() error {
	if !m.up {
		return nil
	}
	return m.explain(m.Err())
}

func (m *member) stop() error {
	m.up = false
	return m.explain(m.Stop())
}

func (m *member) kill() error {
	m.up = false
	return m.Kill()
}

// explain adds the member's name and the end of its log to an error.
func (m *member) explain(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w; its log ends:\n%s", m.Name, err, m.LogTail())
}

// shiftClock sets the offset of the member's wall clock.
func (m *member) shiftClock(seconds int) error {
	next := m.clock + ".next"
	if err := os.WriteFile(next, fmt.Appendln(nil, seconds), 0o600); err != nil {
		return err
	}
	return os.Rename(next, m.clock)
}

// smallDisk mounts a tmpfs for the member.
func (m *member) smallDisk(megabytes int) error {
	disk := filepath.Join(m.Dir, "disk")
	if err := os.Mkdir(disk, 0o700); err != nil {
		return err
	}
	if err := syscall.Mount("none", disk, "tmpfs", 0, fmt.Sprintf("size=%dm,mode=700", megabytes)); err != nil {
		return fmt.Errorf("mount a small disk: %w", err)
	}
	m.disk = disk
	return nil
}

// unmount unmounts the small disk. The member must be stopped.
func (m *member) unmount() error {
	if m.disk == "" {
		return nil
	}
	return syscall.Unmount(m.disk, 0)
}

func (m *member) ballast() string { return filepath.Join(m.disk, "ballast") }

// fill uses up the free space on the member's disk.
func (m *member) fill() error {
	f, err := os.OpenFile(m.ballast(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	for _, size := range []int{1 << 20, 4096} {
		for block := make([]byte, size); err == nil; {
			_, err = f.Write(block)
		}
		if !errors.Is(err, syscall.ENOSPC) {
			break
		}
		if size > 4096 {
			err = nil
		}
	}
	if !errors.Is(err, syscall.ENOSPC) {
		return errors.Join(err, f.Close())
	}
	return f.Close()
}

// free frees the disk space that m.fill used up.
func (m *member) free() error { return os.Remove(m.ballast()) }
