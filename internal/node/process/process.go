package process

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/logqueue"
	"github.com/keelson-io/keelson/internal/datastore/loss"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/node/equals"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/service/nameplate"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/peer"
)

// Process is a server with one store, and with data and sockets of its own. It may wait for its data, and may have to begin again.
type Process struct {
	*standalone
	given    config.Options // the options before the start changed any
	flushLog func()

	// These fields come from the Process before this one.
	restart  *cluster.Restart // why the last run has ended, or nil
	rejoined bool             // this run or an earlier one has given up damaged data
	plate    *nameplate.Plate

	// The start sets these fields.
	joinable    *peer.ClusterView  // a running cluster that --restore-if-empty has found, or nil
	admission   *peerspb.Admission // what the leader has granted a server with --peers, or nil
	openedFiles bool               // the start has got as far as a member's files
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
	return &Process{standalone: newStandalone(opts, host), given: opts, flushLog: flushLog, plate: new(nameplate.Plate)}
}

// start prepares p, and returns it. If p turns out to be a removed member with --peers, the result is its successor.
func (p *Process) start(ctx context.Context) (*Process, error) {
	stopShowing := p.keepShowing(ctx)
	err := contain.Call(ctx, func() error { return p.prepare(ctx) })
	stopShowing()
	if err == nil {
		return p, nil
	}
	next, err := p.successor(err)
	if next == nil {
		return nil, errors.Join(err, p.Close())
	}
	return next.start(ctx)
}

func (p *Process) prepare(ctx context.Context) error {
	if err := refuseOthers(p.opts); err != nil {
		return err
	}
	if p.mayWait() {
		if err := p.beginWaiting(ctx); err != nil {
			return err
		}
	}
	if err := p.configure(""); err != nil {
		return err
	}
	if err := p.findData(ctx); err != nil {
		return err
	}
	if err := p.openLog(ctx, p); err != nil {
		return err
	}
	o, err := p.storeOptions(p.unshared())
	if err != nil {
		return err
	}
	if err := p.openStore(ctx, o); err != nil {
		return p.awaitSettled(ctx, err)
	}
	return p.bind(ctx)
}

// mayWait reports whether the flags can make the server wait without a limit, or a loss of writes has done so.
func (p *Process) mayWait() bool {
	return p.opts.Peers != "" || p.opts.RestoreIfEmpty || p.waiting.begun
}

func (p *Process) beginWaiting(ctx context.Context) error {
	return p.waiting.begin(ctx, probeSettingsOf(&p.opts, p.host), p.conditions)
}

// findData returns when the server may open its log: it has data, has restored them, may begin empty, or was admitted to a cluster.
func (p *Process) findData(ctx context.Context) error {
	restorer, err := p.newRestorer()
	if err != nil {
		return err
	}
	if p.opts.Peers != "" {
		if founds, err := p.findCluster(ctx); err != nil || !founds {
			return err
		}
	}
	if restorer == nil {
		return nil
	}
	err = restorer.run(ctx)
	p.joinable = restorer.joinable
	return err
}

// newRestorer returns nil without --restore-if-empty.
func (p *Process) newRestorer() (*restoreIfEmpty, error) {
	if !p.opts.RestoreIfEmpty {
		return nil, nil
	}
	settings, err := restoreSettingsOf(&p.opts, p.host)
	if err != nil {
		return nil, err
	}
	return newRestoreIfEmpty(settings, p.waiting, p.conditions)
}

func (p *Process) memberOptions() (cluster.Options, error) {
	o, err := p.peersOptions()
	if err != nil {
		return o, err
	}
	o.Joinable = p.joinable
	p.openedFiles = true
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
	p.waiting.report(lost.Error() + ". " + p.lossRemedy())
	return p.group.(*equals.Group).AwaitSettled(ctx)
}

// successor returns the unprepared Process that takes the place of p, if p has ended with a cluster.Restart or loss.ErrSettled.
// It then closes p. For any other error it returns nil and that error.
func (p *Process) successor(ended error) (*Process, error) {
	if p.openedFiles {
		ended = cluster.RestartIfDamaged(cluster.FlagsOf(&p.opts), ended)
	}
	restart, ok := errors.AsType[*cluster.Restart](ended)
	if !ok && !errors.Is(ended, loss.ErrSettled) {
		return nil, ended
	}
	if !ok || !restart.NeedsOperator() { // a parked server logs its condition
		p.logger.Warn("the server begins again", "why", ended.Error())
	}
	next := newProcess(p.given, p.host)
	next.opts.ForceNewCluster = false
	next.restart = restart
	next.rejoined = p.rejoined
	next.waiting = p.waiting.handOver()
	next.plate, p.plate = p.plate, next.plate // it stays up
	if err := p.Close(); err != nil {
		next.logger.Warn("the data were not closed cleanly, so they are as after a crash", "error", err)
	}
	return next, nil
}

// Run serves until ctx ends, this member is removed, or serving fails. With --peers or on Postgres, pass the result to Next.
func (p *Process) Run(ctx context.Context) error {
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
	next, err := p.successor(ended)
	if next == nil {
		return nil, err
	}
	if next, err = next.start(ctx); ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return nil, nil
	}
	return next, err
}
