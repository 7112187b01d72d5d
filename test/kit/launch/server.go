package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// ReadyLine is what etcd and Keelson log when they accept requests.
const ReadyLine = "ready to serve client requests"

// Server is a server that can be started many times.
type Server struct {
	// Options have the defaults filled in. A change takes effect at the next start.
	Options
	// Process is the latest start, or nil before the first.
	*child.Process

	// ours has all starts of this version of Keelson. Other binaries are not checked, because they have known crashes.
	ours []*child.Process
}

// New returns a server that does not run yet.
func New(o Options) (_ *Server, err error) {
	if o.Binary, err = Find(cmp.Or(o.Binary, "keelson")); err != nil {
		return nil, err
	}
	if o.Endpoint == "" || o.PeerURL == "" { // a port stays reserved until the process ends
		client, clientErr := ports.Free()
		peer, peerErr := ports.Free()
		if err := errors.Join(clientErr, peerErr); err != nil {
			return nil, err
		}
		o.Endpoint = cmp.Or(o.Endpoint, ports.At(client))
		o.PeerURL = cmp.Or(o.PeerURL, "http://"+ports.At(peer))
	}
	o.Name = cmp.Or(o.Name, "default")
	o.DataDir = cmp.Or(o.DataDir, filepath.Join(o.Dir, "data"))
	o.Log = cmp.Or(o.Log, filepath.Join(o.Dir, "server.log"))
	o.StartTimeout = cmp.Or(o.StartTimeout, await.Limit)
	o.StopTimeout = cmp.Or(o.StopTimeout, 20*time.Second)
	o.Flags = slices.Clone(o.Flags) // several servers may be made from one Options
	return &Server{Options: o}, nil
}

// Start returns a new server that is ready. The caller must stop or kill it.
func Start(ctx context.Context, o Options) (*Server, error) {
	s, err := New(o)
	if err != nil {
		return nil, err
	}
	if err := s.Start(ctx); err != nil {
		return nil, err
	}
	return s, nil
}

// StartAll calls Start on all servers at once, because a member is ready only when a majority runs.
func StartAll(ctx context.Context, servers ...*Server) error {
	errs := make([]error, len(servers))
	var starts sync.WaitGroup
	for i, s := range servers {
		starts.Go(func() { errs[i] = s.Start(ctx) })
	}
	starts.Wait()
	return errors.Join(errs...)
}

// Start starts or restarts the server, and waits until it is ready.
func (s *Server) Start(ctx context.Context) error {
	if err := s.Launch(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, s.StartTimeout)
	defer cancel()
	if err := s.AwaitReady(ctx); err != nil {
		return errors.Join(err, s.Kill())
	}
	return nil
}

// StartWith is like Start, but first replaces Options.Flags.
func (s *Server) StartWith(ctx context.Context, flags ...string) error {
	s.Flags = flags
	return s.Start(ctx)
}

// Launch starts a process, and returns at once. The previous process must have exited.
func (s *Server) Launch() error {
	if s.Running() {
		return fmt.Errorf("the server %s is already running", s.Name)
	}
	binary, err := Find(s.Binary)
	if err != nil {
		return err
	}
	words := slices.Concat(s.Wrapper, []string{binary}, s.Args())
	cmd := exec.Command(words[0], words[1:]...)
	cmd.Dir = s.WorkDir
	cmd.Env = append(os.Environ(), s.Env...)
	s.Child.Log = s.Log
	started, err := child.Start(cmd, s.Child)
	if err != nil {
		return err
	}
	s.Process = started
	target, _ := filepath.EvalSymlinks(binary) // it has just started
	if name := filepath.Base(target); name == "keelson" || name == "keelson-clock" {
		s.ours = append(s.ours, started)
	}
	return nil
}

// AwaitReady waits until the latest process has logged that it accepts requests. It returns child.ErrExited if the process exits first.
func (s *Server) AwaitReady(ctx context.Context) error {
	if s.Syntax == Kine {
		return s.AwaitLog(ctx, "Kine available at")
	}
	return s.AwaitLog(ctx, ReadyLine)
}

// Stop sends SIGTERM to a running server, and waits for its exit. After StopTimeout, Stop kills the server and returns an error.
// It also fails if Keelson has panicked in any start.
func (s *Server) Stop() error {
	ctx, cancel := context.WithTimeout(context.Background(), s.StopTimeout)
	defer cancel()
	return errors.Join(s.Process.Stop(ctx), s.crashed())
}

// crashed returns an error if a start has ended in a panic or a fatal error of Go's runtime.
func (s *Server) crashed() error {
	const codeOfPanic = 2 // and of wrong usage
	for _, p := range s.ours {
		if p.Running() || p.ExitCode() != codeOfPanic {
			continue
		}
		output := p.Output()
		if at := strings.Index(output, "\ngoroutine "); at >= 0 {
			return fmt.Errorf("the server %s has crashed:\n%.4000s", s.Name, output[max(0, at-1000):])
		}
	}
	return nil
}

// Kill ends a running server at once, as a crash does. It fails only if Keelson has panicked in any start.
func (s *Server) Kill() error {
	if s.Running() {
		s.Process.Kill()
	}
	return s.crashed()
}

// Pause suspends the process until Resume.
func (s *Server) Pause() error { return s.Signal(syscall.SIGSTOP) }

// Resume continues a paused process.
func (s *Server) Resume() error { return s.Signal(syscall.SIGCONT) }

// LogTail returns the end of the log, which may hold the output of several starts.
func (s *Server) LogTail() string { return child.Tail(s.Log) }
