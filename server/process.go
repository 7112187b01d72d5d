package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/serverinfo"
)

// Process is a server with one store, and with data and sockets of its own. It may wait for its data, and may have to begin again:
// a server with --peers can be several members, one after the other. Each is a Process of its own (successor.go).
type Process struct {
	*setup
	loadedStore
	front *front.Front

	given    config.Options // the options before the start changed any
	flushLog func()
	starter  *starter
	observer *selfcheck.Observer
	// These pass from one Process to its successor.
	waiting *front.Waiting
	info    *serverinfo.File
	attempt attempt
	// connected is set once the server has opened a log in Postgres.
	connected bool
}

// Open opens the log, loads the store and binds the sockets. It waits a while if another server still holds the directory or a port.
// Call Run to serve. The caller must call Close.
func Open(ctx context.Context, opts config.Options, env Environment) (*Process, error) {
	return newProcess(opts, env).start(ctx)
}

func newProcess(opts config.Options, env Environment) *Process {
	flushLog := func() {}
	if opts.Relaxed() { // the log's output may be on the disk that stalls
		env.Logger, flushLog = logging.Queued(env.Logger)
	}
	p := &Process{
		setup: newSetup(opts, env), given: opts, flushLog: flushLog,
		waiting: front.NewWaiting(&opts, env.OwnsProcess), info: new(serverinfo.File), attempt: attempt{ready: make(chan struct{})},
	}
	p.starter = newStarter(p.setup, p.waiting)
	p.observer = &selfcheck.Observer{Flags: &p.given, Conditions: p.conditions, Waiting: p.waiting}
	return p
}

// start opens p, and returns it. If p must begin again, as a removed member with --peers does, the result is a successor.
func (p *Process) start(ctx context.Context) (*Process, error) {
	for {
		stopShowing := p.keepShowing(ctx)
		err := contain.Call(ctx, func() error { return p.open(ctx) })
		stopShowing()
		if err == nil {
			return p, nil
		}
		next, err := p.successor(ctx, err)
		if next == nil {
			return nil, errors.Join(err, p.Close())
		}
		p = next
	}
}

// open is the start of a server.
func (p *Process) open(ctx context.Context) (err error) {
	// 1. Check the flags, and read the files that they name. The data are not touched yet. The keeper renews the certificates of --pki-dir.
	nextStart := newSettingsProof(p.given, p.env, (*setup).readForServer)
	parts, err := p.prepare(nextStart.read)
	if err != nil {
		return err
	}
	p.starter.restorer, parts.restorer = parts.restorer, nil // the starter drops its secret keys when the log is open
	if p.keeper, err = p.openKeeper(p.observer.Describe); hasLostDisk(&p.opts, err) {
		return NextStart{Options: p.opts}.lostDisk(ctx)
	} else if err != nil {
		return err
	}
	if p.mayWait() {
		if err := p.starter.beginWaiting(ctx); err != nil {
			return err
		}
	}
	if err := p.checkWitness(ctx); err != nil {
		return err
	}

	// 2. Open the log. A server without data first restores a backup, founds a cluster, or joins one. A spare is a machine
	// that its cluster does not need yet, and stays in this step.
	stopWatching := p.watchSpare(ctx, nextStart, parts.backups)
	log, err := p.starter.openLog(ctx, equals.Options{
		Seen: p.attempt.seen, LossPlan: p.lossPlan(), Self: func() equals.Self { return p.self(p.front.Endpoints) },
	})
	stopWatching()
	if err != nil {
		return err
	}
	_, p.connected = log.log.(equals.Remote)

	// 3. Read the log into memory. Then start the store, which joins Raft or the other servers on Postgres.
	o := p.storeOptions(parts, log, p.unshared())
	o.Ready = p.attempt.ready
	loaded, err := p.loadStore(ctx, parts, o)
	if err == nil {
		err = p.starter.startStore(ctx, loaded)
	}
	if lost, ok := errors.AsType[*loss.Error](err); ok {
		return p.awaitSettled(ctx, lost, log.group.(*equals.Group))
	}
	if err != nil {
		return err
	}
	p.loadedStore = loaded
	if err := p.markBegun(ctx); err != nil {
		return err
	}

	// 4. Open the sockets for clients. Run accepts their connections.
	if p.front, err = p.bind(ctx, p.store, log.peerTLS, p.waiting); err != nil {
		return err
	}
	p.observer.AddView(&p.front.Evidence, p.store, p.keeper)
	nextStart.others = p.otherNames
	p.front.Evidence.Prove(condition.Restart, "the settings", nextStart.prove)
	return nil
}

// mayWait reports whether the flags are meant to make the server wait without a limit, or an earlier start has waited.
func (p *Process) mayWait() bool {
	return p.opts.Peers != "" || p.opts.RestoreIfEmpty || p.waiting.Begun() || p.keeper != nil && p.keeper.MachineList().Evicted
}

func (p *Process) checkWitness(ctx context.Context) error {
	if p.opts.Witness == "" || p.starter.facts.Ended.To != "" {
		return nil
	}
	place, err := witnessOf(&p.opts)
	if err != nil {
		return fmt.Errorf("--witness: %w", err)
	}
	return cluster.CheckWitness(ctx, place, datastore.Dirs(&p.opts))
}

// awaitSettled is called if the database has lost writes. The server waits until an operator has decided, because a server that exits
// would only be restarted. The result is then loss.ErrSettled.
func (p *Process) awaitSettled(ctx context.Context, lost *loss.Error, group *equals.Group) error {
	if err := p.starter.beginWaiting(ctx); err != nil {
		return err
	}
	p.waiting.ReportFor(condition.WritesLost, lost.Error()+". "+p.lossPlan().String())
	return group.AwaitSettled(ctx)
}

// lossPlan returns the plan for writes_lost on Postgres.
func (s *setup) lossPlan() remedy.Plan {
	plan := remedy.If("the former primary still has the writes", remedy.Redirect("the database's address", "the former primary"))
	if s.opts.BackupContinuous != 0 {
		plan = plan.OrIf("the backup has them", s.remedies.Newest()...).Losing("the writes that the backup lacks")
	}
	accept := remedy.Run("continue without them", slices.Concat([]string{"keelson", "datastore", "accept"}, restore.DataFlags(&s.opts))...)
	return plan.OrIf("no copy has them", accept).Losing("the writes that the database lacks")
}

func (p *Process) otherNames() (names []string) {
	for _, m := range p.store.Group.Members() {
		if m.ID != p.store.MemberID() {
			names = append(names, m.Name)
		}
	}
	return names
}

// Run serves until ctx ends, this member is removed, or serving fails. In the first two cases it stops gracefully.
// With --peers or on Postgres, pass the result to Next.
func (p *Process) Run(ctx context.Context) error {
	p.observer.Serving.Store(p.store)
	defer p.observer.Serving.Store(nil)
	defer p.keepShowing(ctx)()
	return p.serve(ctx, p.front)
}

// Sockets returns the addresses that the server has bound for clients and metrics. Those for gRPC come first.
func (p *Process) Sockets() []net.Addr { return p.front.Endpoints.Addresses() }

// Close closes the sockets and the log. Run must have returned. A second call does nothing.
func (p *Process) Close() error {
	defer p.flushLog()
	defer p.info.Remove()
	p.waiting.Close()
	return p.setup.Close()
}
