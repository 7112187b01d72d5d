package storage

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
	"time"

	"github.com/keelson-io/keelson/test/child"
	"github.com/keelson-io/keelson/test/kube/process"
	"github.com/keelson-io/keelson/test/ports"
)

const (
	// ready is the message that etcd and Keelson log when they accept requests.
	ready     = "ready to serve client requests"
	portTaken = "address already in use"

	startTimeout = time.Minute
	stopTimeout  = 20 * time.Second
	startTries   = 5
)

// Options configure a server.
type Options struct {
	// Binary is the path of the server's executable. If it is empty, Start calls this package's function Binary to find one.
	Binary string
	// Dir is the parent of the data directory and of the log file. Dir must exist.
	Dir string
	// LogDir is another directory than Dir for the log file, or empty.
	LogDir string
	// Flags are added to the command line.
	Flags []string
	// Name is the server's name, or "default" if empty. Servers that share a Datastore need different names.
	Name string
	// Datastore holds the server's data. If this field is zero, the data goes into a directory under Dir. The environment variable
	// STORAGE_DATASTORE=postgres changes that default to a new datastore in Postgres.
	Datastore Datastore
	// Secure makes the client URL use https. Flags must then name the certificate files.
	Secure bool
	// Detached lets the server outlive the process that starts it.
	Detached bool
}

// Server is a storage server. It is not safe for use by several goroutines.
type Server struct {
	options    Options
	name       string
	clientPort int
	peerPort   int
	process    *child.Process
}

// Start starts a server on free ports of 127.0.0.1, and returns when the server accepts requests.
// The data directory may be empty or hold existing data.
func Start(ctx context.Context, o Options) (*Server, error) {
	if o.Binary == "" {
		binary, err := Binary()
		if err != nil {
			return nil, err
		}
		o.Binary = binary
	}
	if o.Datastore.URL == "" {
		var err error
		if o.Datastore, err = fromEnvironment(ctx); err != nil {
			return nil, err
		}
	}
	if o.Name == "" {
		o.Name = "default"
	}
	s := &Server{options: o, name: filepath.Base(o.Binary)}
	if o.Name != "default" {
		s.name += "-" + o.Name
	}
	for try := 1; ; try++ {
		var clientErr, peerErr error
		s.clientPort, clientErr = ports.Free()
		s.peerPort, peerErr = ports.Free()
		if err := errors.Join(clientErr, peerErr); err != nil {
			return nil, err
		}
		err := s.run(ctx)
		if err == nil {
			return s, nil
		}
		if try == startTries || !errors.Is(err, errPortTaken) {
			return nil, err
		}
	}
}

var errPortTaken = errors.New("port taken")

// run starts the process and waits until it serves.
func (s *Server) run(ctx context.Context) error {
	cmd := exec.Command(s.options.Binary, s.arguments()...)
	p, err := child.Start(cmd, child.Options{Log: s.LogFile(), OwnGroup: true, Detached: s.options.Detached})
	if err != nil {
		return err
	}
	s.process = p
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	err = p.AwaitLog(ctx, ready)
	if err == nil {
		return nil
	}
	p.Kill()
	if strings.Contains(p.Output(), portTaken) {
		return fmt.Errorf("%w: %w", errPortTaken, err)
	}
	return err
}

func (s *Server) arguments() []string {
	peer := fmt.Sprintf("http://127.0.0.1:%d", s.peerPort)
	return slices.Concat([]string{
		"--name=" + s.options.Name,
		"--data-dir=" + s.DataDir(),
		"--listen-client-urls=" + s.Endpoint(),
		"--advertise-client-urls=" + s.Endpoint(),
		"--listen-peer-urls=" + peer,
		"--initial-advertise-peer-urls=" + peer,
		"--initial-cluster=" + s.options.Name + "=" + peer,
	}, s.options.Datastore.flags(), s.options.Flags)
}

// Lose simulates the loss of a stopped server's data. It deletes the data directory. If the server keeps its data in a datastore, Lose
// switches the server to the given empty datastore instead.
func (s *Server) Lose(another Datastore) error {
	if s.options.Datastore.URL != "" {
		s.options.Datastore = another
		return nil
	}
	return os.RemoveAll(s.DataDir())
}

// DataDir returns the server's data directory.
func (s *Server) DataDir() string { return filepath.Join(s.options.Dir, s.name+".data") }

// Place returns the flags that make `keelson snapshot restore` write to this server's storage.
func (s *Server) Place() []string { return Place(s.arguments()) }

// Place takes a server's command line and returns the flags that `keelson snapshot restore` needs. These flags say where the data is
// stored and which member it belongs to.
func Place(arguments []string) []string {
	names := []string{"--data-dir=", "--name=", "--initial-cluster=", "--initial-advertise-peer-urls="}
	if slices.ContainsFunc(arguments, func(a string) bool { return strings.HasPrefix(a, "--datastore=") }) {
		names = []string{"--datastore=", "--datastore-name="}
	}
	return slices.DeleteFunc(slices.Clone(arguments), func(a string) bool {
		return !slices.ContainsFunc(names, func(name string) bool { return strings.HasPrefix(a, name) })
	})
}

// Name returns the program's name, followed by Options.Name unless that is the default.
func (s *Server) Name() string { return s.name }

// Endpoint returns the client URL.
func (s *Server) Endpoint() string {
	scheme := "http"
	if s.options.Secure {
		scheme = "https"
	}
	return fmt.Sprintf("%s://127.0.0.1:%d", scheme, s.clientPort)
}

// PID returns the process id of the running server.
func (s *Server) PID() int { return s.process.Pid() }

// Done returns a channel that is closed when the running server is gone.
func (s *Server) Done() <-chan struct{} { return s.process.Exited() }

// Kill ends the server as kill -9 does.
func (s *Server) Kill() { s.process.Kill() }

// Restart starts a killed or stopped server with the same data directory and ports.
func (s *Server) Restart(ctx context.Context) error {
	if err := s.run(ctx); err != nil {
		return fmt.Errorf("restart: %w", err)
	}
	return nil
}

// Stop sends SIGTERM and waits for the server. After stopTimeout, Stop kills the server and returns an error.
func (s *Server) Stop() error {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	return s.process.Stop(ctx)
}

// Tail returns the end of the server's log.
func (s *Server) Tail(lines int) string { return process.Tail(s.LogFile(), lines) }

// LogFile returns the file that has the server's output.
func (s *Server) LogFile() string {
	return filepath.Join(cmp.Or(s.options.LogDir, s.options.Dir), s.name+".log")
}

// Binary returns the path of the server to run: STORAGE_SERVER, or else the keelson that `make build` produces.
func Binary() (string, error) {
	binary := os.Getenv("STORAGE_SERVER")
	if binary == "" {
		dir, err := BinDir()
		if err != nil {
			return "", err
		}
		binary = filepath.Join(dir, "keelson")
	}
	if _, err := os.Stat(binary); err != nil {
		return "", fmt.Errorf("no storage server: %w (run `make build`, or set STORAGE_SERVER)", err)
	}
	return filepath.Abs(binary)
}

// BinDir returns the repository's .build/bin, where the Makefile puts programs.
func BinDir() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for {
		if _, err := os.Stat(filepath.Join(dir, "test", "kube", "go.mod")); err == nil {
			return filepath.Join(dir, ".build", "bin"), nil
		}
		parent := filepath.Dir(dir)
		if parent == dir {
			return "", errors.New("not inside the repository")
		}
		dir = parent
	}
}
