package server

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/test/kit/child"
	testports "github.com/keelson-io/keelson/test/kit/ports"
)

// ErrExited means that the server's process ended by itself.
var ErrExited = child.ErrExited

// stopTimeout is how long a server may take to end after SIGTERM before it is killed.
const stopTimeout = 60 * time.Second

// Options configure one process.
type Options struct {
	// Dir is the data directory and the working directory. Start creates it if needed.
	Dir string
	// Log is the file to which the process's output is appended.
	Log string
	// Pprof enables /debug/pprof if the server supports it.
	Pprof bool
	// Database is the URL of the database for a server that needs one.
	Database string
	// Certificates is the directory with ca.crt, admin-ca.crt, server.crt and server.key, for the servers of HostSpecs.
	Certificates string
	// Cluster is the process's cluster, or nil for a single server. Member is the process's index in the cluster.
	Cluster *Cluster
	Member  int
	// Witness is the directory that the members of a pair share. Start creates it if needed.
	Witness string
}

// Process is a running server. Its methods are safe for concurrent use, except that calls of Stop and Kill must not overlap.
type Process struct {
	// Client is the host:port that serves the etcd API.
	Client string
	// Exec is the moment just before the process was started.
	Exec time.Time

	child   *child.Process
	atExit  IO // valid once the process has ended
	stopped bool
}

// Start starts the server and returns at once, usually before it serves.
func Start(spec Spec, opts Options) (_ *Process, err error) {
	// Create ./db for kine. kine needs this directory, but creates it only when --endpoint has its default value.
	// The other servers ignore the directory.
	if err := os.MkdirAll(filepath.Join(opts.Dir, "db"), 0o700); err != nil {
		return nil, fmt.Errorf("make the data directory of %s: %w", spec.Name, err)
	}
	p, err := opts.ports(spec)
	if err != nil {
		return nil, err
	}
	proxies, stopProxies := context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			stopProxies()
		}
	}()
	if spec.RoundTrip > 0 {
		if opts.Database, err = spec.startProxies(proxies, p, opts.Database); err != nil {
			return nil, err
		}
	}
	args := spec.args(p, opts)
	if spec.Pair() {
		if args, err = pairArgs(args, opts.Witness); err != nil {
			return nil, err
		}
	}
	if spec.Backup {
		args = append(args, "--backup-continuous="+BackupInterval.String(), "--backup-to="+BackupDir(opts.Dir))
	}
	if opts.Pprof && spec.Pprof != "" {
		args = append(args, spec.Pprof)
	}
	cmd := exec.Command(spec.Binary, args...)
	cmd.Dir = opts.Dir
	cmd.Env = append(cmd.Environ(), spec.Env...)
	proc := &Process{Client: p.client, Exec: time.Now()}
	childOpts := child.Options{Log: opts.Log, OwnGroup: true, AtExit: func(pid int) {
		proc.atExit, _ = ReadIO(pid) // zero if the counters cannot be read
		stopProxies()
	}}
	if spec.SyncDelay > 0 {
		childOpts.Enter = spec.slowSyncs
	}
	if proc.child, err = child.Start(cmd, childOpts); err != nil {
		return nil, fmt.Errorf("%s: %w", spec.Name, err)
	}
	return proc, nil
}

// Pid returns the process's id.
func (p *Process) Pid() int { return p.child.Pid() }

// Exited returns a channel that is closed when the process has ended.
func (p *Process) Exited() <-chan struct{} { return p.child.Exited() }

// Stop sends SIGTERM, waits for the process, and returns its final I/O counters. If the process still runs after stopTimeout or when ctx
// ends, Stop kills it and returns an error. A second Stop does nothing.
func (p *Process) Stop(ctx context.Context) (IO, error) {
	if p.stopped {
		return p.atExit, nil
	}
	p.stopped = true
	if err := p.child.Err(); err != nil {
		return p.atExit, fmt.Errorf("%w, see %s", err, p.child.LogFile())
	}
	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	err := p.child.Stop(ctx)
	return p.atExit, err
}

// Kill sends SIGKILL and waits for the process. A later Stop does nothing.
func (p *Process) Kill() error {
	if err := p.child.Err(); err != nil {
		return fmt.Errorf("%w before it was killed, see %s", err, p.child.LogFile())
	}
	p.stopped = true
	p.child.Kill()
	return nil
}

// ports returns a cluster member's fixed ports, or free ports for a single server.
func (o Options) ports(spec Spec) (ports, error) {
	if o.Cluster != nil {
		return o.Cluster.members[o.Member], nil
	}
	return freePorts(spec)
}

// freePorts reserves the ports of a server and its proxies.
func freePorts(spec Spec) (ports, error) {
	var p ports
	wanted := []*string{&p.client, &p.peer}
	if spec.RoundTrip > 0 {
		wanted = append(wanted, &p.farClient, &p.farPeer)
	}
	for _, address := range wanted {
		port, err := testports.Free()
		if err != nil {
			return ports{}, err
		}
		*address = testports.At(port)
	}
	return p, nil
}
