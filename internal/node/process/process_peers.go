package process

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/past/restore"
	"github.com/keelson-io/keelson/internal/storage/datadir"
)

// This file has the life of a server with --peers. Such a server may be several members, one after the other. Each of them is a Process
// of its own. Only the probeServer lives on, so that the probes are always answered.

// findCluster is findData with --peers. It reports whether this server founds the cluster, and so may restore a backup.
func (p *Process) findCluster(ctx context.Context) (founds bool, _ error) {
	if err := p.checkWitness(ctx); err != nil {
		return false, err
	}
	if err := p.awaitOperator(ctx); err != nil {
		return false, err
	}
	dirs := restore.Destination{Flags: &p.opts, Logger: p.logger, AtStart: true}
	former, err := datadir.Exists(datadir.Removed.In(p.opts.DataDir))
	if err != nil {
		return false, err
	}
	damaged := !former && p.restart.Damaged()
	if !former && !damaged {
		if has, err := dirs.HasData(ctx); has || err != nil {
			return false, err
		}
	}
	if p.opts.ForceNewCluster {
		return false, errors.New("--force-new-cluster needs a member that has data, and this server is none: remove the flag")
	}
	o, err := p.peersOptions()
	if err != nil {
		return false, err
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
		return false, err
	}
	defer n.Close()
	p.logger.Info("this server is no member: asking the peers for a cluster", "has_old_data", former || damaged)
	if p.admission, err = n.Await(ctx, p.reportWaiting()); err != nil {
		return false, err
	}
	if p.admission != nil {
		p.rejoined = p.rejoined || damaged
		p.waiting.report("the server is joining its cluster")
		return false, dirs.Clear(ctx)
	}
	p.logger.Info("all peers are empty, so no cluster exists: this server founds one")
	p.opts.InitialClusterToken = rand.Text() // the IDs follow from the token
	return true, nil
}

func (p *Process) checkWitness(ctx context.Context) error {
	if p.opts.Witness == "" || p.restart != nil {
		return nil
	}
	place, err := witnessOf(&p.opts, p.host)
	if err != nil {
		return fmt.Errorf("--witness: %w", err)
	}
	return cluster.CheckWitness(ctx, place, cluster.FlagsOf(&p.opts).Dirs)
}

// awaitOperator waits while the server has data that it must neither serve nor give up.
func (p *Process) awaitOperator(ctx context.Context) error {
	if !p.restart.NeedsOperator() {
		return nil
	}
	o, err := p.peersOptions()
	if err != nil {
		return err
	}
	return p.restart.AwaitOperator(ctx, o, p.waiting.report)
}

// reportWaiting returns a function that reports why a server is no member yet. The log omits what passes within seconds.
func (p *Process) reportWaiting() func(reason error) {
	var reasons reminder.Latest
	start := time.Now()
	return func(reason error) {
		p.waiting.report(reason.Error())
		passing := errors.As(reason, new(cluster.Transient)) && time.Since(start) < cluster.QuietTime
		if !passing && len(p.conditions.All()) == 0 && reasons.Due(reason.Error()) { // a condition logs itself
			p.logger.Warn("this server is no member, and waits", "reason", reason.Error())
		}
	}
}

// peersOptions adds what only a server with --peers has to the options of a member.
func (p *Process) peersOptions() (cluster.Options, error) {
	o, err := p.clusterOptions()
	if err != nil || len(o.Peers) == 0 {
		return o, err
	}
	if o.Witness, err = witnessOf(&p.opts, p.host); err != nil {
		return o, fmt.Errorf("--witness: %w", err)
	}
	o.Admission = p.admission
	o.Recover = p.restart != nil && p.restart.Force
	if place := backupPlaceOf(&p.opts, p.host); place.isSet() {
		comparer := backupComparer{
			place:          place,
			continuous:     p.opts.BackupContinuous != 0,
			storeID:        p.opts.BackupStore,
			restoreIfEmpty: p.opts.RestoreIfEmpty,
			firstPeer:      o.Peers[0].Name,
		}
		o.CompareBackup = comparer.compare
	}
	return o, nil
}
