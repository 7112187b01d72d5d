package cluster

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/test/crash/lab"
)

// member is a server and its network namespace. The server may be stopped.
type member struct {
	lab.Process
	name        string
	binary      string
	dir         string // holds server.log and, by default, the data directory
	disk        string // mount point of the member's small disk, if any
	separateWAL bool   // the small disk holds only the Raft log
	clock       string // the file with the wall clock's offset (CLOCK_FILE, see test/clock)
	flags       []string
	extra       []string // extra flags for joining the cluster
}

func (m *member) clientURL() string { return "http://" + m.Host.Address() + ":2379" }
func (m *member) peerURL() string   { return "http://" + m.Host.Address() + ":2380" }
func (m *member) logPath() string   { return filepath.Join(m.dir, "server.log") }

func (m *member) data() string {
	if m.disk != "" && !m.separateWAL {
		return filepath.Join(m.disk, "data")
	}
	return filepath.Join(m.dir, "data")
}

func (m *member) tail() string {
	b, err := os.ReadFile(m.logPath())
	if err != nil {
		return err.Error()
	}
	return string(b[max(0, len(b)-3000):])
}

// configure sets the member's flags. state is the value of --initial-cluster-state.
func (m *member) configure(state string, cluster []*member, more ...string) {
	var all []string
	for _, o := range cluster {
		all = append(all, o.name+"="+o.peerURL())
	}
	m.flags = append([]string{
		"--name=" + m.name,
		"--data-dir=" + m.data(),
		"--listen-client-urls=" + m.clientURL(),
		"--advertise-client-urls=" + m.clientURL(),
		"--listen-peer-urls=" + m.peerURL(),
		"--initial-advertise-peer-urls=" + m.peerURL(),
		"--initial-cluster=" + strings.Join(all, ","),
		"--initial-cluster-state=" + state,
	}, append(strings.Fields(*serverFlags), more...)...)
	if m.separateWAL {
		m.flags = append(m.flags, "--wal-dir="+filepath.Join(m.disk, "wal"))
	}
}

// start starts the process and returns at once. The flags passed as arguments apply only to this start.
func (m *member) start(more ...string) error {
	log, err := os.OpenFile(m.logPath(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(m.binary, append(m.flags[:len(m.flags):len(m.flags)], more...)...)
	cmd.Stdout, cmd.Stderr = log, log
	if m.clock != "" {
		cmd.Env = append(os.Environ(), "CLOCK_FILE="+m.clock)
	}
	if err := m.Start(cmd); err != nil {
		return fmt.Errorf("start %s: %w", m.name, err)
	}
	return nil
}

// checkAlive returns an error if the process exited unexpectedly.
func (m *member) checkAlive() error { return m.explain(m.CheckAlive()) }

func (m *member) stop() error { return m.explain(m.End(syscall.SIGTERM)) }
func (m *member) kill() error { return m.explain(m.End(syscall.SIGKILL)) }

// explain adds the member's name and the end of its log to an error.
func (m *member) explain(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w; its log ends:\n%s", m.name, err, m.tail())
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
	disk := filepath.Join(m.dir, "disk")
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
