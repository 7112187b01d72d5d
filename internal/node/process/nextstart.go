package process

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/node/front"
	"github.com/keelson-io/keelson/internal/node/selfcheck"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// NextStart is the next start of a service, with the settings that its unit has now. The caller may be a command, which has other
// variables, another working directory, and none of the credentials that systemd passes on.
type NextStart struct {
	Options config.Options
	// File has those settings.
	File string
	// Runs is set while the server runs, and so holds its ports and its data.
	Runs bool
}

// Obstacles returns the reasons for which that start would fail. It runs the steps of a start that read files, and changes nothing.
func (n NextStart) Obstacles(ctx context.Context) []condition.Condition {
	o := &n.Options
	proof := newSettingsProof(*o, Host{})
	if o.PKIDir == "" { // the keeper would make these files anew
		proof.running.ClientTLS, proof.running.PeerTLS = config.TLS{}, config.TLS{}
	}
	err, files := cmp.Or(refuseOthers(*o), refuseUnprotected(o)), []string(nil)
	if err == nil && n.Runs {
		err = checkAddresses(listenURLs(o), listenURLs(o))
	} else if err == nil {
		err = checkAddresses(nil, listenURLs(o))
	}
	if err == nil && !n.Runs && o.PKIDir != "" { // a running keeper reports its files itself
		keeper := keeperOptionsOf(o)
		keeper.Backup, _ = backups.Open(o) // the plan only names it
		if plan, err := pki.CheckStart(keeper); err != nil {
			return selfcheck.RestartUnsafe("the next start would fail: "+err.Error(), plan).Against
		}
	}
	for _, step := range proof.steps(o) {
		if err == nil && readsAsService(step.files) {
			err, files = step.run(), step.files
		}
	}
	switch {
	case err != nil:
		unnamed := selfcheck.CorrectSettings(o).Target
		return selfcheck.RestartUnsafe("the next start would fail: "+err.Error(), proof.repair(err, files).Map(func(s remedy.Step) remedy.Step {
			if s.Action == remedy.ActionCorrect && s.Target == unnamed {
				return remedy.Correct(n.File)
			}
			return s
		})).Against
	case !n.Runs && o.HasFiles() && filepath.IsAbs(o.DataDir):
		return selfcheck.StoppedDirectory(ctx, o).Against
	}
	return nil
}

// readsAsService reports whether a step reads files, and a command sees them as the service does.
func readsAsService(files []string) bool {
	files = slices.DeleteFunc(slices.Clone(files), func(path string) bool { return path == "" })
	return len(files) > 0 && !slices.ContainsFunc(files, func(path string) bool {
		return !filepath.IsAbs(path) || isPipe(path) || strings.HasPrefix(path, "/run/credentials/")
	})
}

// This file checks what a start needs of the machine: its addresses, and the server's binary.

// absentAddress is the error for an IP address that cannot be bound.
type absentAddress struct{ ip string }

func (e *absentAddress) Error() string { return e.ip + " is not an address of this machine" }

// takenAddress is the error for a port at which another program listens.
type takenAddress struct {
	address string
	// changed is set if the server runs at other ports, so that this one comes from a change of its settings.
	changed bool
}

func (e *takenAddress) Error() string {
	return "listen on " + e.address + ": " + syscall.EADDRINUSE.Error()
}

var errNotExecutable = errors.New("is not executable")

// checkAddresses binds each IP address for a moment. It also tries the port, if that is new.
func checkAddresses(running, next config.URLs) error {
	for _, u := range next {
		if path := cmp.Or(u.Opaque, u.Host+u.Path); front.IsSocket(u) && !strings.HasPrefix(path, "@") {
			if _, err := os.Stat(filepath.Dir(path)); err != nil {
				return fmt.Errorf("listen on %s: %w", path, err)
			}
		}
		if front.IsSocket(u) || net.ParseIP(u.Hostname()) == nil {
			continue
		}
		var socket io.Closer
		var err error
		if slices.ContainsFunc(running, func(own url.URL) bool { return own.Port() == u.Port() }) {
			socket, err = net.ListenPacket("udp", net.JoinHostPort(u.Hostname(), "0"))
		} else {
			socket, err = net.Listen("tcp", u.Host)
		}
		if err == nil {
			socket.Close()
		} else if errno, _ := errors.AsType[syscall.Errno](err); errno == syscall.EADDRNOTAVAIL {
			return fmt.Errorf("listen on %s: %w", u.Host, &absentAddress{u.Hostname()})
		} else if errno == syscall.EADDRINUSE {
			return &takenAddress{u.Host, len(running) > 0}
		}
	}
	return nil
}

// program is the binary from which the server was started. The zero value stands for one that is unknown.
type program struct {
	path   string
	header [64]byte // of ELF
}

func runningProgram() program {
	path, _ := os.Executable() // readProgram fails too
	p, _, err := readProgram(path)
	if err != nil || p.check() != nil {
		return program{}
	}
	return p
}

func readProgram(path string) (p program, _ os.FileInfo, _ error) {
	f, err := os.Open(path)
	if err != nil {
		return p, nil, err
	}
	defer f.Close()
	p.path = path
	if _, err := f.ReadAt(p.header[:], 0); err != nil && !errors.Is(err, io.EOF) {
		return p, nil, err
	}
	info, err := f.Stat()
	return p, info, err
}

// check returns an error unless the path has a whole binary for this machine. It may be of any release, and is not run.
func (p program) check() error {
	const magicAndClass, machineAt = 6, 18
	if p.path == "" {
		return nil
	}
	switch now, info, err := readProgram(p.path); {
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("%s %w: %w", p.path, errNotExecutable, os.ErrPermission)
	case err != nil:
		return fmt.Errorf("the server's binary: %w", err)
	case errors.Is(unix.Access(p.path, unix.X_OK), unix.EACCES): // also on a mount with noexec
		return fmt.Errorf("%s %w", p.path, errNotExecutable)
	case bytes.HasPrefix(now.header[:], []byte("#!")):
	case !bytes.Equal(now.header[:magicAndClass], p.header[:magicAndClass]), !bytes.Equal(now.header[machineAt:][:2], p.header[machineAt:][:2]):
		return fmt.Errorf("%s is not a binary for this machine", p.path)
	case uint64(info.Size()) < now.sectionsAt():
		return fmt.Errorf("%s is truncated", p.path)
	}
	return nil
}

// sectionsAt returns the offset of the table of sections, which the system's linker puts at the end of the file.
func (p program) sectionsAt() uint64 {
	const classAt, class32, offsetAt32, offsetAt64 = 4, 1, 32, 40
	if p.header[classAt] == class32 {
		return uint64(binary.NativeEndian.Uint32(p.header[offsetAt32:]))
	}
	return binary.NativeEndian.Uint64(p.header[offsetAt64:])
}

// listenURLs returns the URLs that a start binds on the system's network.
func listenURLs(o *config.Options) config.URLs {
	if o.Machine.Network != nil {
		return nil
	}
	urls := slices.Concat(o.ListenClientURLs, o.ListenClientHTTPURLs, o.ListenMetricsURLs)
	if o.HasFiles() {
		urls = append(urls, o.ListenPeerURLs...)
	}
	return urls
}
