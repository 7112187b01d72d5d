package sim

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/test/sim/simdisk"
	"github.com/keelson-io/keelson/test/sim/simnet"
	"github.com/keelson-io/keelson/test/sim/simshare"
)

// node is a machine for one server. Like systemd, it keeps the server running, unless somebody holds it down.
type node struct {
	w     *world
	index int
	name  string
	host  *simnet.Host
	conn  *grpc.ClientConn // from the clients
	clock clock
	// invited is set if the server runs with --pki-dir.
	invited bool

	drives    []*drive
	shareLink shareLink
	memberID  atomic.Uint64 // on a shared log, once a check has seen it
	word      word
	starved   atomic.Int64 // the longest wait for the processor, as a time.Duration
	diskTrap  trap[disk.Op]
	sendTrap  trap[*raftpb.Message]
	flights   flights
	raftID    atomic.Uint64 // the sender of its last message
	damaged   atomic.Bool   // its files may be damaged or old
	leaving   atomic.Bool   // the operator removes its member
	admitted  atomic.Bool   // a leader has let it join
	exits     atomic.Int64  // how often the server has ended by itself

	mu       sync.Mutex
	dir      string            // each crash moves the disks to a new directory
	life     *life             // nil while the server is down
	shells   []*simnet.Process // of the commands that have run on the machine since its last crash
	holds    int
	disabled bool     // the operator's own hold
	flags    []string // those that only this server has
	mistake  []string // wrong flags, which come last
	// advised has the steps with which the blind operator has changed the flags.
	advised []remedy.Step
}

// life is one run of a server. Goroutines cannot be killed, so a killed one is cut off from the network and the disk, and ends unseen.
type life struct {
	node       *node
	net        *simnet.Process
	share      *simshare.User // nil without a share
	pause      gate
	stop       context.CancelFunc
	done       chan struct{}
	killed     atomic.Bool
	diskFailed atomic.Bool // its disk has returned an I/O error
	cramped    atomic.Bool // its disk has been full
	ready      atomic.Bool // it has begun to serve
	relaxed    atomic.Bool // it has stopped syncing each write
	raftFailed atomic.Bool // its Raft loop has ended
	hadCopy    atomic.Bool // it is a standby, and had a whole copy before its last download
	process    atomic.Pointer[server.Process]
	// list is what keelson status --local would read on the machine of a server that waits.
	list atomic.Pointer[condition.List]
	// conditions has each condition.Name that the log has reported, and not ended.
	conditions sync.Map
}

const (
	restartDelay = 3 * time.Second
	// stopTimeout is how long systemd waits after SIGTERM.
	stopTimeout = 90 * time.Second
)

func (w *world) newNode(index int, name string, invited bool) *node {
	n := &node{w: w, index: index, name: name, host: w.net.Host(name), invited: invited, disabled: true}
	if invited {
		n.drives = []*drive{{name: pkiMount, free: simdisk.Plenty}}
	}
	if n.drives = append(n.drives, &drive{name: dataMount, free: simdisk.Plenty}); w.plan.walDir {
		n.drives = append(n.drives, &drive{name: walMount, free: simdisk.Plenty})
	}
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
	return filepath.Join(n.dir, dataMount, "data")
}

// dirFlags returns --data-dir, and the plan's --wal-dir beside it.
func (w *world) dirFlags(dataDir string) []string {
	if w.plan.walDir {
		return []string{"--data-dir=" + dataDir, "--wal-dir=" + filepath.Join(dataDir, "../..", walMount, "wal")}
	}
	return []string{"--data-dir=" + dataDir}
}

// store returns nil unless the server runs.
func (n *node) store() *store.Store {
	if l := n.running(); l != nil {
		if p := l.process.Load(); p != nil {
			return p.Store()
		}
	}
	return nil
}

func (n *node) leads() bool {
	s := n.store()
	return s != nil && s.Group.InCharge()
}

func (n *node) start() {
	ctx, stop := context.WithCancel(context.Background())
	l := &life{node: n, net: n.host.Start(), stop: stop, done: make(chan struct{})}
	l.cramped.Store(slices.ContainsFunc(n.drives, func(d *drive) bool { return d.free != simdisk.Plenty }))
	n.life = l
	n.flights.batches.Store(0)
	n.flights.change.Store(0)
	n.attach()
	dirs := n.w.dirFlags(filepath.Join(n.dir, dataMount, "data"))
	if n.invited {
		dirs = append(dirs, "--pki-dir="+pkiBelow(n.dir))
	}
	l.share = n.w.useShare(l)
	opts, _, err := config.Load(config.Input{
		Args:    withAdvice(slices.Concat(n.w.serverFlags(n), n.flags, n.mistake, dirs), n.advised),
		Host:    n.w.plan.hosted,
		Machine: machine.Machine{Network: l.net, Clock: &n.clock, Scheduler: l, Observer: l, Shrink: n.w.plan.shrink},
	})
	n.w.must(err)
	logger := slog.New(n.w.newLogReader(n, l))
	logger.Info("starting")
	go l.share.Run(func() {
		defer close(l.done)
		err := l.serve(ctx, opts, logger)
		logger.Info("stopped", "error", err)
		switch {
		case l.killed.Load():
		case ctx.Err() == nil:
			n.exited(l, err)
		case err != nil && !n.w.mayFailToStop(l, err):
			go n.w.failAndAudit(promiseKeepsRunning, "%s does not stop cleanly: %v", n, err)
		}
	})
}

func (l *life) serve(ctx context.Context, opts config.Options, logger *slog.Logger) error {
	if l.node.w.plan.hosted {
		return serveHost(ctx, opts, logger)
	}
	p, err := server.Open(ctx, opts, server.Environment{Logger: logger, Connect: l.connect, ShareConditions: l.list.Store})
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
	if !n.w.mayExit(l, err) {
		go n.w.failAndAudit(promiseKeepsRunning, "%s has ended by itself: %v", n, err)
	}
	time.AfterFunc(restartDelay, n.crash(simdisk.Kill))
}

// crash ends the server at once, and keeps it down until release is called. It may be called within an operation of the disk.
func (n *node) crash(how simdisk.Loss) (release func()) {
	n.change(func() {
		n.holds++
		l, oldDir := n.life, n.dir
		if l != nil {
			l.killed.Store(true)
			l.share.End()
			if how == simdisk.Kill {
				l.net.Kill()
			} else {
				l.net.CutPower()
				n.reachInFlight(pathFlightsPower)
			}
		}
		for _, shell := range n.shells {
			shell.Kill()
		}
		n.life, n.shells, n.dir = nil, nil, n.w.newDir()
		var old ends
		for _, d := range n.drives {
			old = append(old, d.disk.Close)
			d.disk = d.disk.Crash(how, filepath.Join(n.dir, d.name))
		}
		n.attach()
		if l != nil {
			l.stop()
		}
		go func() {
			if l != nil {
				<-l.done
			}
			old.all()
			os.RemoveAll(oldDir)
		}()
	})
	return func() { n.change(func() { n.holds-- }) }
}

// shutDown is like crash, but first sends SIGTERM and waits.
func (n *node) shutDown() (release func()) {
	if l := n.running(); l != nil {
		l.stop()
		l.awaitStop()
	}
	return n.crash(simdisk.Kill)
}

// awaitStop demands a stop within stopTimeout. Only the time counts in which the process runs, and its disks answer.
func (l *life) awaitStop() {
	n := l.node
	for waited := time.Duration(0); waited < stopTimeout; {
		select {
		case <-l.done:
			return
		case <-time.After(time.Second):
		}
		if l.killed.Load() {
			return
		}
		if !l.pause.isShut() && !n.w.excused(hungStop, slices.ContainsFunc(n.drives, (*drive).hangs)) {
			waited += time.Second
		}
	}
	n.w.failAndAudit(promiseProgress, "%s does not stop", n)
}

// stop is systemctl stop. It kills a server that does not end in time, and keeps it down until enable is called.
func (n *node) stop() {
	n.change(func() { n.disabled = true })
	if l := n.running(); l != nil {
		l.stop()
		select {
		case <-l.done:
		case <-time.After(stopTimeout):
		}
	}
	n.crash(simdisk.Kill)()
}

// disable cuts the power, and keeps the server down until enable is called.
func (n *node) disable() {
	n.change(func() { n.disabled = true })
	n.crash(simdisk.PowerCut)()
}

func (n *node) enable()                    { n.change(func() { n.disabled = false }) }
func (n *node) setFlags(flags ...string)   { n.change(func() { n.flags = flags }) }
func (n *node) setMistake(flags ...string) { n.change(func() { n.mistake = flags }) }
