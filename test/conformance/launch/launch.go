package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/child"
	"github.com/keelson-io/keelson/test/ports"
)

// readyLine is what etcd logs when it accepts requests.
const readyLine = "ready to serve client requests"

// inUseText is what the server logs when another process is listening on its address. etcd then exits.
// Keelson first waits for a while, because the other process may be an earlier Keelson that is about to exit.
const inUseText = "address already in use"

// stopTimeout is how long a server may take to exit after SIGTERM.
const stopTimeout = 20 * time.Second

// Options configure a server.
type Options struct {
	// Binary is the server's path.
	Binary string
	// Dir is an existing directory for the data and the log. The caller removes it.
	Dir string
	// Name is the server's name. Empty means "default".
	Name string
	// Flags are extra command-line flags. They override the generated flags for addresses, name and data directory.
	Flags []string
	// If Discovers is set, the server starts without --initial-cluster. The caller must then pass the discovery flags in Flags.
	Discovers bool
	// Host starts "keelson host" on https, with Dir as its working directory. Package test/hosted supplies the certificates.
	Host bool
	// Env holds extra environment variables. The server also inherits the caller's environment.
	Env []string
	// StartTimeout bounds the wait for the ready line. Zero means 60 s.
	StartTimeout time.Duration
}

// Process is one server process. It keeps its addresses across restarts.
type Process struct {
	opts      Options
	cluster   string
	clientURL string
	peerURL   string
	child     *child.Process // the latest start; nil before the first
	served    bool           // the server has been ready at these addresses before
}

// Start starts the server and returns when it has logged that it is ready.
func Start(ctx context.Context, opts Options) (*Process, error) {
	p, err := StartCluster(ctx, []Options{opts})
	if err != nil {
		return nil, err
	}
	return p[0], nil
}

// StartCluster starts several servers as one new cluster and returns when all have logged that they are ready.
func StartCluster(ctx context.Context, all []Options) ([]*Process, error) {
	var last error
	for range 3 { // retry, because another process may take a free port before the server binds it
		members, err := newCluster(all)
		if err != nil {
			return nil, err
		}
		var g errgroup.Group
		for _, p := range members {
			g.Go(func() error { return p.run(ctx) })
		}
		if last = g.Wait(); last == nil {
			return members, nil
		}
		inUse := false
		for _, p := range members {
			inUse = inUse || p.addressInUse()
			if p.child != nil {
				p.child.Kill()
			}
		}
		if !inUse {
			break
		}
	}
	return nil, last
}

// newCluster prepares servers that know each other's addresses.
func newCluster(all []Options) ([]*Process, error) {
	var members []*Process
	var cluster []string
	for _, opts := range all {
		if _, err := os.Stat(opts.Binary); err != nil {
			return nil, fmt.Errorf("launch: no server binary: %w", err)
		}
		opts.StartTimeout, opts.Name = cmp.Or(opts.StartTimeout, time.Minute), cmp.Or(opts.Name, "default")
		p := &Process{opts: opts}
		if err := p.chooseAddresses(); err != nil {
			return nil, err
		}
		members, cluster = append(members, p), append(cluster, opts.Name+"="+p.peerURL)
	}
	for _, p := range members {
		p.cluster = strings.Join(cluster, ",")
	}
	return members, nil
}

func (p *Process) chooseAddresses() error {
	var urls [2]string
	for i := range urls {
		port, err := ports.Free()
		if err != nil {
			return fmt.Errorf("launch: %w", err)
		}
		urls[i] = "http://" + ports.At(port)
	}
	p.clientURL, p.peerURL = urls[0], urls[1]
	return nil
}

// Endpoint returns the client address as host:port.
func (p *Process) Endpoint() string { return strings.TrimPrefix(p.clientURL, "http://") }

// PeerEndpoint returns the peer address as host:port.
func (p *Process) PeerEndpoint() string { return strings.TrimPrefix(p.peerURL, "http://") }

// PID returns the ID of the running process.
func (p *Process) PID() int { return p.child.Pid() }

// LogPath returns the file that holds the server's stdout and stderr.
func (p *Process) LogPath() string { return filepath.Join(p.opts.Dir, "server.log") }

// LogTail returns the end of the log, for error messages.
func (p *Process) LogTail() string { return child.Tail(p.LogPath()) }

func (p *Process) addressInUse() bool {
	return strings.Contains(p.LogTail(), inUseText)
}

func (p *Process) run(ctx context.Context) error {
	args := []string{
		"--name=" + p.opts.Name,
		"--data-dir=" + filepath.Join(p.opts.Dir, "data"),
		"--listen-client-urls=" + p.clientURL,
		"--advertise-client-urls=" + p.clientURL,
		"--listen-peer-urls=" + p.peerURL,
		"--initial-advertise-peer-urls=" + p.peerURL,
	}
	if !p.opts.Discovers {
		args = append(args, "--initial-cluster="+p.cluster)
	}
	workDir := ""
	if p.opts.Host {
		args, workDir = []string{"host", args[0], args[1], "--listen-client-urls=https://" + p.Endpoint()}, p.opts.Dir
	}
	cmd := exec.Command(p.opts.Binary, append(args, p.opts.Flags...)...)
	cmd.Dir = workDir
	cmd.Env = append(os.Environ(), p.opts.Env...)
	started, err := child.Start(cmd, child.Options{Log: p.LogPath()})
	if err != nil {
		return fmt.Errorf("launch: %w", err)
	}
	p.child = started
	ctx, cancel := context.WithTimeout(ctx, p.opts.StartTimeout)
	defer cancel()
	if err := p.child.Await(ctx, "the server to be ready", p.ready); err != nil {
		p.child.Kill()
		return fmt.Errorf("launch: %w", err)
	}
	p.served = true
	return nil
}

func (p *Process) ready(context.Context) error {
	output := p.child.Output()
	if strings.Contains(output, readyLine) {
		return nil
	}
	// On a restart, keep waiting if the address is in use: the previous process will release it.
	if !p.served && strings.Contains(output, inUseText) {
		return await.GiveUp(errors.New(inUseText))
	}
	return errors.New("it is not ready")
}

// Exited returns a channel that is closed when the process exits.
func (p *Process) Exited() <-chan struct{} { return p.child.Exited() }

// Stop sends SIGTERM, as a service manager does, and waits for the process to exit.
func (p *Process) Stop() error {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	return p.child.Stop(ctx)
}

// Kill ends the process at once, as a crash does, and waits.
func (p *Process) Kill() error {
	p.child.Kill()
	return nil
}

// Pause suspends the process until Resume.
func (p *Process) Pause() error { return p.child.Signal(syscall.SIGSTOP) }

// Resume continues a paused process.
func (p *Process) Resume() error { return p.child.Signal(syscall.SIGCONT) }

// Restart starts the server again with the same data and addresses. The previous process must have exited.
func (p *Process) Restart(ctx context.Context) error {
	if p.child.Running() {
		return errors.New("launch: restart of a running server")
	}
	return p.run(ctx)
}

// RestartWith is like Restart, but first replaces Options.Flags.
func (p *Process) RestartWith(ctx context.Context, flags ...string) error {
	p.opts.Flags = flags
	return p.Restart(ctx)
}
