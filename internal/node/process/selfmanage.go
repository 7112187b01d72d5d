package process

import (
	"context"
	"crypto/rand"
	"errors"
	"time"

	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/loss"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/restore"
)

// This file has the life of a server with --peers. Such a server may be several members, one after the other. Each of them is a Process
// of its own. Only the lobby lives on, so that the probes are always answered.

// findData returns when the server may open its log: it has data, has restored them, may begin empty, or was admitted to a cluster.
func (p *Process) findData(ctx context.Context) error {
	c, err := p.newComeback()
	switch {
	case err != nil:
		return err
	case p.opts.Peers != "":
		return p.findCluster(ctx, c)
	case c != nil:
		return c.run(ctx)
	}
	return nil
}

// findCluster is findData with --peers. c is nil without --restore-if-empty.
func (p *Process) findCluster(ctx context.Context, c *comeback) error {
	if err := p.awaitOperator(ctx); err != nil {
		return err
	}
	site := restore.Site{Flags: &p.opts, Logger: p.logger, AtStart: true}
	former, err := cluster.IsFormer(p.opts)
	if err != nil {
		return err
	}
	damaged := !former && p.again.Damaged()
	if !former && !damaged {
		if has, err := site.HasData(ctx); has || err != nil {
			return err
		}
	}
	if p.opts.ForceNewCluster {
		return errors.New("--force-new-cluster needs a member that has data, and this server is none: remove the flag")
	}
	o, err := p.clusterOptions()
	if err != nil {
		return err
	}
	o.Rejoined = p.rejoined
	var n *cluster.Newcomer
	err = datastore.AwaitUnused(ctx, p.logger, "a peer URL's address", func() (err error) {
		if damaged {
			n, err = cluster.NewDamaged(ctx, o)
		} else {
			n, err = cluster.NewNewcomer(ctx, o, former)
		}
		return err
	})
	if err != nil {
		return err
	}
	defer n.Close()
	p.logger.Info("this server is no member: asking the peers for a cluster", "has_old_data", former || damaged)
	if p.admission, err = n.Await(ctx, p.reportWaiting()); err != nil {
		return err
	}
	if p.admission != nil {
		p.rejoined = p.rejoined || damaged
		p.sayWaiting("the server is joining its cluster")
		return site.Clear(ctx)
	}
	p.logger.Info("all peers are empty, so no cluster exists: this server founds one")
	p.opts.InitialClusterToken = rand.Text() // the IDs follow from the token
	if c == nil {
		return nil
	}
	return c.run(ctx)
}

// awaitOperator waits while the server has data that it must neither serve nor give up.
func (p *Process) awaitOperator(ctx context.Context) error {
	if !p.again.Parks() {
		return nil
	}
	o, err := p.clusterOptions()
	if err != nil {
		return err
	}
	return p.again.Park(ctx, o, p.sayWaiting)
}

// reportWaiting returns a function that reports why a server is no member yet. The log omits what passes within seconds.
func (p *Process) reportWaiting() func(reason error) {
	var reasons reminder.Latest
	start := time.Now()
	return func(reason error) {
		p.sayWaiting(reason.Error())
		passing := errors.As(reason, new(cluster.Passing)) && time.Since(start) < cluster.QuietTime
		if !passing && len(p.conditions.All()) == 0 && reasons.Due(reason.Error()) { // a condition logs itself
			p.logger.Warn("this server is no member, and waits", "reason", reason.Error())
		}
	}
}

// successor returns the unprepared Process that takes the place of p, if p has ended with a cluster.Again or loss.ErrSettled.
// It then closes p. For any other error it returns nil and that error.
func (p *Process) successor(ended error) (*Process, error) {
	if p.opened {
		ended = cluster.AgainIfDamaged(p.opts, ended)
	}
	again, ok := errors.AsType[*cluster.Again](ended)
	if !ok && !errors.Is(ended, loss.ErrSettled) {
		return nil, ended
	}
	if !ok || !again.Parks() { // a parked server logs its condition
		p.logger.Warn("the server begins again", "why", ended.Error())
	}
	next := newProcess(p.given, p.host, nil)
	next.opts.ForceNewCluster, next.recover, next.again, next.refused = false, ok && again.Force, again, p.refused
	next.rejoined = p.rejoined
	next.lobby, p.lobby = p.lobby, nil
	if err := p.Close(); err != nil && !again.Damaged() { // damaged files may fail to close cleanly
		return nil, errors.Join(err, next.Close())
	}
	return next, nil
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
