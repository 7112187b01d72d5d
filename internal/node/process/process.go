package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/logqueue"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/serverinfo"
	"github.com/keelson-io/keelson/server/config"
)

// Process is a server with one store, and with data and sockets of its own. It may wait for its data, and may have to begin again.
type Process struct {
	*standalone
	given    config.Options // the options before the start changed any
	flushLog func()

	// A server with --peers may be several members, one after the other. Each is a Process of its own. The plate comes from the
	// Process before this one, and so do the probeServer and two of the starter's facts.
	plate   *serverinfo.File
	starter *starter
	attempt attempt

	// serves is set while Run runs. The store and the group are there by then.
	serves atomic.Bool
	away   absences
}

// Open opens the log, loads the store and binds the sockets. It waits a while if another server still holds the directory or a port.
// Call Run to serve. The caller must call Close.
func Open(ctx context.Context, opts config.Options, host Host) (*Process, error) {
	return newProcess(opts, host).start(ctx)
}

func newProcess(opts config.Options, host Host) *Process {
	flushLog := func() {}
	if opts.Relaxed() { // the log's output may be on the disk that stalls
		host.Logger, flushLog = logqueue.New(host.Logger)
	}
	p := &Process{standalone: newStandalone(opts, host), given: opts, flushLog: flushLog, plate: new(serverinfo.File)}
	p.attempt.ready = make(chan struct{})
	p.starter = newStarter(p.assembly, p.waiting, p.memberOptions)
	p.starter.beginWaiting = p.beginWaiting
	return p
}

// start prepares p, and returns it. If p turns out to be a removed member with --peers, the result is its successor.
func (p *Process) start(ctx context.Context) (*Process, error) {
	stopShowing := p.keepShowing(ctx)
	err := contain.Call(ctx, func() error { return p.prepare(ctx) })
	stopShowing()
	if err == nil {
		return p, nil
	}
	next, err := p.successor(ctx, err)
	if next == nil {
		return nil, errors.Join(err, p.Close())
	}
	return next.start(ctx)
}

func (p *Process) prepare(ctx context.Context) error {
	if err := cmp.Or(refuseOthers(p.opts), refuseUnprotected(&p.opts)); err != nil {
		return err
	}
	if err := p.openKeeper(p.describe); err != nil {
		return err
	}
	if p.mayWait() {
		if err := p.beginWaiting(ctx); err != nil {
			return err
		}
	}
	settings := newSettingsProof(p.given, p.host)
	settings.others, settings.conditions = p.otherNames, p.conditions
	if err := p.configure(""); err != nil {
		return err
	}
	if err := p.starter.useBackupFlags(); err != nil {
		return err
	}
	if err := p.checkWitness(ctx); err != nil {
		return err
	}
	equal := p.equalOptions()
	equal.Seen = p.attempt.seen
	stopWatching := p.watchSpare(ctx, *settings)
	err := p.starter.openLog(ctx, equal)
	stopWatching()
	if err != nil {
		return err
	}
	o, err := p.storeOptions(p.unshared())
	if err != nil {
		return err
	}
	o.Ready = p.attempt.ready
	o.Reporting.View = p.view
	p.check(p.checkOthers)
	p.prove(condition.Restart, "the settings", settings.prove)
	if err := p.openStore(ctx, o); err != nil {
		return p.awaitSettled(ctx, err)
	}
	if p.keeper != nil {
		if err := pki.ForbidBeginning(p.opts.PKIDir); err != nil {
			return fmt.Errorf("--pki-dir: %w", err)
		}
		p.keeper.AwaitBackup(ctx)
	}
	return p.bind(ctx)
}

func (p *Process) otherNames() (names []string) {
	for _, m := range p.group.Members() {
		if m.ID != p.store.MemberID() {
			names = append(names, m.Name)
		}
	}
	return names
}

// mayWait reports whether the flags are meant to make the server wait without a limit, or an earlier start has waited.
func (p *Process) mayWait() bool {
	return p.opts.Peers != "" || p.opts.RestoreIfEmpty || p.waiting.begun || p.keeper != nil && p.keeper.Roll().Evicted
}

func (p *Process) beginWaiting(ctx context.Context) error {
	settings := probeSettingsOf(&p.opts, p.host)
	settings.sockets = p.socketSettings()
	return p.waiting.begin(ctx, settings, p.conditions)
}

func (p *Process) checkWitness(ctx context.Context) error {
	if p.opts.Witness == "" || p.starter.facts.Ended.To != "" {
		return nil
	}
	place, err := witnessOf(&p.opts, p.host)
	if err != nil {
		return fmt.Errorf("--witness: %w", err)
	}
	return cluster.CheckWitness(ctx, place, datastore.Dirs(&p.opts))
}

// memberOptions adds what only a server with --peers has to the options of a member.
func (p *Process) memberOptions() (cluster.Options, error) {
	o, err := p.clusterOptions()
	if err != nil || len(o.Flags.Peers()) == 0 {
		return o, err
	}
	if o.Witness, err = witnessOf(&p.opts, p.host); err != nil {
		return o, fmt.Errorf("--witness: %w", err)
	}
	if place := backupPlaceOf(&p.opts, p.host); place.IsSet() {
		comparer := backupComparer{
			place:          place,
			continuous:     p.opts.BackupContinuous != 0,
			storeID:        p.opts.BackupStore,
			restoreIfEmpty: p.opts.RestoreIfEmpty,
			flags:          o.Flags,
			identityFile:   absoluteIfSet(p.opts.BackupIdentityFile),
		}
		o.CompareBackup = comparer.compare
	}
	return o, nil
}

// awaitSettled takes the error of store.Open. If the database has lost writes, a plain server waits until an operator has decided,
// because a server that exits would only be restarted. The result is then loss.ErrSettled.
func (p *Process) awaitSettled(ctx context.Context, failed error) error {
	lost, ok := errors.AsType[*loss.Error](failed)
	if !ok {
		return failed
	}
	if err := p.beginWaiting(ctx); err != nil {
		return err
	}
	p.waiting.reportFor(condition.WritesLost, lost.Error()+". "+p.lossPlan().String())
	return p.group.(*equals.Group).AwaitSettled(ctx)
}

// successor returns the unprepared Process that takes the place of p, if p has ended with a start.Transition or loss.ErrSettled,
// or has lost its database during the start. It then closes p. Otherwise it returns nil, and the server's result.
func (p *Process) successor(ctx context.Context, ended error) (*Process, error) {
	if ctx.Err() != nil && !wait.Closed(p.attempt.ready) && p.isOutage(ended) {
		return nil, nil // the stop has come between two attempts
	}
	t, interrupted := p.starter.facts.After(ended), p.lostDatabaseInStart(ctx, ended)
	if t == nil && !interrupted && !errors.Is(ended, loss.ErrSettled) {
		return nil, ended
	}
	if t = cmp.Or(t, new(start.Transition)); t.To != start.Misplaced { // that server logs its condition
		p.logger.Warn("the server begins again", "why", ended.Error())
	}
	next := newProcess(p.given, p.host)
	next.opts.ForceNewCluster = false
	if interrupted {
		next.attempt = p.nextAttempt()
	} else if !wait.Closed(p.attempt.ready) {
		next.attempt.ready = p.attempt.ready
	}
	next.starter.facts = start.Facts{Ended: *t, Rejoined: p.starter.facts.Rejoined}
	p.waiting.handOver(next.waiting)
	next.plate, p.plate = p.plate, next.plate // it stays up
	if err := p.Close(); err != nil {
		next.logger.Warn("the data was not closed cleanly, so the next start is like one after a crash", "error", err)
	}
	if interrupted {
		wait.Sleep(ctx, attemptPause)
	}
	return next, nil
}

// Run serves until ctx ends, this member is removed, or serving fails. With --peers or on Postgres, pass the result to Next.
func (p *Process) Run(ctx context.Context) error {
	p.serves.Store(true)
	defer p.serves.Store(false)
	defer p.keepShowing(ctx)()
	return p.standalone.Run(ctx)
}

// Close closes the sockets and the log. Run must have returned. A second call does nothing.
func (p *Process) Close() error {
	defer p.flushLog()
	defer p.plate.Remove()
	return p.standalone.Close()
}

// Next takes the result of Run. If the server must begin again, Next closes p, and opens the Process to run next. That
// may wait until ctx ends. Otherwise Next returns nil, and the server's result.
func (p *Process) Next(ctx context.Context, ended error) (*Process, error) {
	next, err := p.successor(ctx, ended)
	if next == nil {
		return nil, err
	}
	if next, err = next.start(ctx); ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return nil, nil
	}
	return next, err
}
