package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/sim/simdisk"
	"github.com/keelson-io/keelson/test/sim/simnet"
)

// node is a machine for one server. Like systemd, it keeps the server running, unless somebody holds it down.
type node struct {
	w     *world
	index int
	name  string
	host  *simnet.Host
	conn  *grpc.ClientConn // from the clients
	clock clock

	stall   gate
	slow    atomic.Int64                  // what a sync takes longer, as a time.Duration
	starved atomic.Int64                  // the longest wait for the processor, as a time.Duration
	failing atomic.Int64                  // positive while the disk returns I/O errors
	trap    atomic.Pointer[func(disk.Op)] // is called within each operation of the disk
	damaged atomic.Bool                   // its files may be damaged or old
	leaving atomic.Bool                   // the operator removes its member
	exits   atomic.Int64                  // how often the server has ended by itself
	// copyOnWrite is set while the disk is full, and often even refuses to overwrite.
	copyOnWrite atomic.Bool

	mu       sync.Mutex
	dir      string // each crash moves the disk to a new directory
	disk     *simdisk.Disk
	free     int64 // for simdisk.Disk.SetFree
	life     *life // nil while the server is down
	holds    int
	disabled bool     // the operator's own hold
	flags    []string // those that only this server has
}

// life is one run of a server. Goroutines cannot be killed, so a killed one is cut off from the network and the disk, and ends unseen.
type life struct {
	net     *simnet.Process
	pause   gate
	stop    context.CancelFunc
	done    chan struct{}
	killed  atomic.Bool
	excused atomic.Bool // its disk has returned an I/O error, so it may exit
	cramped atomic.Bool // its disk has been full
	ready   atomic.Bool // it has begun to serve
	process atomic.Pointer[process.Process]
	// conditions has the remedy for each condition.Name that the log has reported, and not ended.
	conditions sync.Map
}

const (
	restartDelay = 3 * time.Second
	// stopTimeout is how long systemd waits after SIGTERM.
	stopTimeout = 90 * time.Second
)

func (w *world) newNode(index int, name string) *node {
	n := &node{w: w, index: index, name: name, host: w.net.Host(name), free: simdisk.Plenty, disabled: true}
	n.conn = w.connect(n)
	n.insert(w.emptyDir())
	return n
}

func (n *node) String() string { return n.name }

// change runs f with the lock held. It then starts the server, if that should run.
func (n *node) change(f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if f(); n.life == nil && n.holds == 0 && !n.disabled {
		n.start()
	}
}

func (n *node) running() *life {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.life
}

func (n *node) dataDir() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return filepath.Join(n.dir, "data")
}

func (n *node) leads() bool {
	l := n.running()
	if l == nil {
		return false
	}
	p := l.process.Load()
	return p != nil && p.Store().Group.InCharge()
}

func (n *node) start() {
	ctx, stop := context.WithCancel(context.Background())
	l := &life{net: n.host.Start(), stop: stop, done: make(chan struct{})}
	l.cramped.Store(n.free != simdisk.Plenty)
	l.excused.Store(n.failing.Load() > 0)
	n.life = l
	n.attach(&l.pause)
	opts, _, err := config.Load(config.Input{
		Args:    append(n.w.serverFlags(n), append(n.flags, "--data-dir="+filepath.Join(n.dir, "data"))...),
		Machine: machine.Machine{Network: l.net, Clock: &n.clock, Scheduler: scheduler{n, l}},
	})
	n.w.must(err)
	logger := slog.New(n.w.newLogReader(n, l))
	logger.Info("starting")
	go func() {
		defer close(l.done)
		err := l.serve(ctx, opts, logger)
		logger.Info("stopped", "error", err)
		if ctx.Err() == nil && !l.killed.Load() {
			n.exited(l, err)
		}
	}()
}

func (l *life) serve(ctx context.Context, opts config.Options, logger *slog.Logger) error {
	p, err := process.Open(ctx, opts, process.Host{Logger: logger, OpenBucket: server.BackupTarget})
	for p != nil {
		l.process.Store(p)
		ended := p.Run(ctx)
		l.process.Store(nil)
		last := p
		if p, err = p.Next(ctx, ended); p == nil {
			err = errors.Join(err, last.Close())
		}
	}
	return err
}

func (n *node) exited(l *life, err error) {
	n.w.tell("%s exits: %.300v", n, err)
	n.exits.Add(1)
	// A full disk may fail a start. It ends a running server only if it refuses to undo a write.
	notUndone := errors.Is(err, drivers.ErrUncertain) || strings.Contains(fmt.Sprint(err), "the Raft log must be opened again")
	forRoom := l.cramped.Load() && (!l.ready.Load() || notUndone)
	if !forRoom && !l.excused.Load() && !n.w.mayExit(n, err) {
		n.w.fail(promiseKeepsRunning, "%s has ended by itself: %v", n, err)
	}
	time.AfterFunc(restartDelay, n.crash(simdisk.Kill))
}

// crash ends the server at once, and keeps it down until release is called. It may be called within an operation of the disk.
func (n *node) crash(how simdisk.Loss) (release func()) {
	n.change(func() {
		n.holds++
		l, old, oldDir := n.life, n.disk, n.dir
		if l != nil {
			l.killed.Store(true)
			if how == simdisk.Kill {
				l.net.Kill()
			} else {
				l.net.CutPower()
			}
		}
		n.life, n.dir = nil, n.w.newDir()
		n.disk = old.Crash(how, n.dir)
		n.attach(new(gate))
		if l != nil {
			l.stop()
		}
		go func() {
			if l != nil {
				<-l.done
			}
			old.Close()
			os.RemoveAll(oldDir)
		}()
	})
	return func() { n.change(func() { n.holds-- }) }
}

// shutDown is like crash, but first sends SIGTERM and waits.
func (n *node) shutDown() (release func()) {
	if l := n.running(); l != nil {
		l.stop()
		select {
		case <-l.done:
		case <-time.After(stopTimeout):
			if n.w.calmFor() >= stopTimeout {
				n.w.fail(promiseProgress, "%s does not stop", n)
			}
		}
	}
	return n.crash(simdisk.Kill)
}

// disable cuts the power, and keeps the server down until enable is called.
func (n *node) disable() {
	n.change(func() { n.disabled = true })
	n.crash(simdisk.PowerCut)()
}

func (n *node) enable()                  { n.change(func() { n.disabled = false }) }
func (n *node) setFlags(flags ...string) { n.change(func() { n.flags = flags }) }
