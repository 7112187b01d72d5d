package server

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/server/store"
)

// This file carries out the steps of package start, which has the decisions.

// A starter takes one server from its directories to a started store. It gathers the facts, asks start.Next, and does what that says.
type starter struct {
	*setup
	facts    start.Facts
	waiting  *front.Waiting
	restorer *backups.Restorer // nil without a destination for backups

	peerTLS  front.PeerTLS    // set with member
	walDir   io.Closer        // the --wal-dir, locked; nil if there is none
	member   *cluster.Options // nil until loadOptions is called
	founders *start.Founders  // without answers; nil until it is needed
	cluster  *cluster.Cluster // nil until the log is open
	files    string           // cluster.ListFiles from before the damaged data were read

	// The server has waited in this state since that time. The peer port is closed if waiter is nil.
	state         start.State
	since         time.Time
	waiter        *cluster.Waiter
	majoritySince time.Time // zero while no majority is vacant
	reported      *condition.Part
	reasons       logging.LatestReminder
	holds         logging.Reminder // the reasons of the gate
	inUse         datastore.Patience
	// unnoted is the history that start.NoteOther has failed to write. Each wait tries again.
	unnoted *peerspb.State
}

func newStarter(setup *setup, waiting *front.Waiting) *starter {
	return &starter{setup: setup, waiting: waiting, reported: setup.conditions.NewPart()}
}

// openLog is an open log, with the servers that share it.
type openLog struct {
	log     store.Log
	group   store.Group
	peerTLS front.PeerTLS // zero unless the server is a member
}

// openLog runs the start until the log is open. That may take any time: the server may have to wait for its peers or for the operator.
// The argument is used only with --datastore.
func (s *starter) openLog(ctx context.Context, equal equals.Options) (openLog, error) {
	s.useFlags()
	s.atClose(s.unlockWALDir)
	defer func() { s.restorer = nil }() // it has the secret keys, and a listing
	if err := s.run(ctx); err != nil {
		return openLog{}, err
	}
	if s.opts.HasFiles() {
		return openLog{log: s.cluster.Log(), group: s.cluster, peerTLS: s.peerTLS}, nil
	}
	if s.opts.InMemory() {
		s.logger.Warn("all data is in memory: it is lost when the server stops")
		log := memory.NewDatastore()
		s.atClose(log.Close)
		equal.Forgetful = !s.opts.FromRevisionOne
		return s.sharedLog(log, equal), nil
	}
	var log equals.Remote
	err := datastore.AwaitDatabase(ctx, s.logger, func() (err error) {
		log, err = s.env.connect(ctx, &s.opts)
		return err
	})
	if err != nil {
		return openLog{}, err
	}
	s.atClose(log.Close)
	return s.sharedLog(log, equal), nil
}

// sharedLog makes the server one of the equal servers of a log.
func (s *setup) sharedLog(log equals.Log, o equals.Options) openLog {
	o.Log, o.Logger, o.Conditions = log, s.logger, s.conditions
	return openLog{log: log, group: equals.New(o)}
}

// self describes this server to its equals. It names the sockets only if no other server can have bound them.
func (s *setup) self(bound front.Endpoints) equals.Self {
	self := equals.Self{Name: s.opts.Name, PeerURLs: s.opts.AdvertisePeerURLs.Strings(), ClientURLs: s.ClientURLs()}
	if !s.opts.SocketOptions.ReusePort {
		self.Sockets = bound.Addresses()
	}
	return self
}

// startStore starts a store that has been loaded from the result of openLog. A member first takes the steps that depend on the
// store's content: a restored database gets its Raft log, and --force-new-cluster removes the other members.
func (s *starter) startStore(ctx context.Context, loaded loadedStore) (err error) {
	if s.cluster != nil {
		s.facts.Store = s.cluster.Describe()
		err = s.run(ctx)
		s.facts.Store = nil // the facts outlive the start, and must not keep its index
	}
	if err == nil {
		err = loaded.store.Start(ctx)
	}
	if err != nil {
		loaded.unload() // the server may now wait for days
	}
	return err
}

// run is the loop of a start. It returns when the log is open, or with start.Serve.
func (s *starter) run(ctx context.Context) error {
	defer s.leaveState()
	for ctx.Err() == nil {
		var err error
		s.followMachineList()
		switch step := start.Next(&s.facts); step.Action {
		case start.Serve:
			return nil
		case start.Exit:
			return step.Why
		case start.Found, start.Join, start.Open, start.Recover:
			if err = s.open(ctx, step); err == nil {
				return nil
			}
		default:
			err = s.carryOut(ctx, step)
		}
		if err != nil && s.facts.Claimed && s.cluster == nil {
			err = s.retryIfInUse(ctx, err)
		}
		if err != nil {
			return err
		}
	}
	return ctx.Err()
}

// followMachineList takes up a changed list of machines. Answers and terms that were about the old list no longer count.
func (s *starter) followMachineList() {
	if s.keeper == nil || s.cluster != nil {
		return
	}
	f := &s.facts
	if now := new(s.memberFlags()).Settings(s.opts.RestoreIfEmpty); now.Terms != f.Terms || now.Evicted != f.Evicted {
		s.useFlags()
		s.leaveState()
		f.Heard = start.Heard{}
	}
}

// useFlags translates the flags for package start.
func (s *starter) useFlags() {
	o, f := &s.opts, &s.facts
	f.Settings = new(s.memberFlags()).Settings(s.opts.RestoreIfEmpty)
	f.NoFiles, f.NoMember = !o.HasFiles(), !o.HasFiles()
	f.HasBackup, f.HasPKI = s.restorer != nil, s.keeper != nil && !o.InMemory()
}

// retryIfInUse starts over if another process holds the files. That may be the server before this one, or a repair, and may change them.
func (s *starter) retryIfInUse(ctx context.Context, failed error) error {
	if err := s.inUse.Retry(ctx, s.logger, "the data directory "+s.opts.DataDir, failed); err != nil {
		return err
	}
	s.facts.Claimed = false
	s.forget()
	return nil
}

// forget is called when the directories may have changed.
func (s *starter) forget() { s.facts.Dir, s.facts.Heard = nil, start.Heard{} }

func (s *starter) carryOut(ctx context.Context, step start.Step) (err error) {
	f := &s.facts
	switch step.Action {
	case start.Inspect:
		return s.inspect(ctx)
	case start.Examine:
		return s.examine(ctx)
	case start.AskPeers:
		return s.askPeers(ctx)
	case start.AskFounders:
		return s.askFounders(ctx)
	case start.ListBackup:
		return s.listBackup(ctx)
	case start.Discover:
		err = s.member.Discover(ctx, f.Dir)
		f.Others, f.Discovers = s.member.Flags.Settings(false).Others, false
		f.HasPeerPort = f.HasPeerPort || f.Others > 0
		s.forget()
	case start.AskToJoin:
		return s.askToJoin(ctx, step)
	case start.Restore, start.Begin:
		return s.restore(ctx, step)
	case start.Supersede:
		note := &peerspb.Supersession{Why: "the member " + step.Leader.Name + " has led another history", Revision: step.Leader.Revision, Lineage: step.Leader.Lineage}
		f.Remains.Doubt = errors.Join(step.Why, cluster.NoteSupersession(f.DataDir, note))
	case start.NoteOther:
		s.unnoted = nil
		if err := cluster.NoteOtherHistory(f.DataDir, f.Kept, step.Leader); err != nil {
			s.logger.Warn("the diverged history cannot be recorded, so a recovery of this member may reuse its revision numbers", "error", err)
			s.unnoted = step.Leader
		}
	case start.Adopt:
		err = s.cluster.Adopt(ctx)
		f.Store = s.cluster.Describe()
	case start.Force:
		err = s.cluster.Force(ctx, step)
		f.Store = s.cluster.Describe()
	case start.Wait:
		if s.unnoted != nil && f.Kept != nil && cluster.NoteOtherHistory(f.DataDir, f.Kept, s.unnoted) == nil {
			s.unnoted = nil
		}
		return s.wait(ctx, step.Why)
	default:
		err = s.change(ctx, step)
		s.forget()
	}
	return err
}

// change carries out the steps after which the server looks at its directories again.
func (s *starter) change(ctx context.Context, step start.Step) (err error) {
	switch f := &s.facts; step.Action {
	case start.BeFounder:
		s.leaveState()
		s.logger.Info("all peers are empty, so no cluster exists: this server bootstraps one")
		s.opts.InitialClusterToken = rand.Text() // the IDs follow from the token
		s.member = nil
		f.MayFound, f.Ended = true, start.Transition{}
	case start.NoteCall:
		s.logger.Warn("a member of an earlier store calls this server", "from", f.Caller)
		err = cluster.NoteCall(f.DataDir)
	case start.GiveUp:
		s.logger.Info("this member has no writes that the other history lacks")
		err = f.Dir.NoteRemoval()
	case start.DropOrder:
		s.logger.Warn("the order to recover is dropped, because the cluster has a leader again", "says", step.Leader.Name)
		err = datadir.Remove(datadir.Recovering.In(f.DataDir))
	case start.Claim:
		s.leaveState()
		err = s.claim(ctx)
		f.Claimed = err == nil
	default:
		panic("the start has no step " + step.Action)
	}
	return err
}

// memberFlags returns the flags of a member, with the list of machines if there is one.
func (s *setup) memberFlags() cluster.Flags {
	f := cluster.FlagsOf(&s.opts)
	f.Installation = s.installation
	if s.keeper != nil {
		f.MachineList = s.keeper.MachineList
	}
	return f
}

// loadOptions sets s.member, once. It is called as late as possible, because --peer-auto-tls writes into the data directory.
func (s *starter) loadOptions() (err error) {
	if s.member != nil {
		return nil
	}
	f, network := &s.opts, s.network()
	if s.peerTLS, err = network.LoadPeerTLS(); err != nil {
		return err
	}
	if _, err := selfmanage.ParsePeers(f.Peers); err != nil && f.Peers != "" {
		return fmt.Errorf("--peers: %w", err)
	}
	o := cluster.Options{
		Flags: s.memberFlags(), Logger: s.logger, Conditions: s.conditions, Metrics: s.counted, ClientURLs: s.ClientURLs,
		ChecksPeers: !f.PeerTLS.Empty() && f.PeerTLS.Verifies(),
		Listen:      func() ([]*listen.Listener, error) { return network.ListenToPeers(s.peerTLS) },
		Dialing:     network.DialPeers(s.peerTLS),
		Small:       s.tenant != nil,
	}
	if len(o.Flags.Peers()) > 0 {
		if o.Witness, err = witnessOf(f); err != nil {
			return fmt.Errorf("--witness: %w", err)
		}
		o.CompareBackup = backups.Comparer(f, o.Flags)
	}
	s.member = &o
	return nil
}

func (s *setup) restoreTarget() restore.Target {
	return restore.Target{Flags: &s.opts, Database: s.env.Database, Logger: s.logger, AtStart: true}
}

func (s *starter) inspect(ctx context.Context) (err error) {
	f := &s.facts
	if f.Dir = new(datadir.Contents); !f.NoMember {
		*f.Dir, err = datastore.Dirs(&s.opts).Inspect()
	}
	if err == nil && f.HasPKI {
		f.MayBegin, err = pki.MayBegin(s.opts.PKIDir)
	}
	if err != nil || len(f.Peers) == 0 && !f.MayHaveEvidence() && !f.Dir.Has(datadir.Called) {
		return err
	}
	look := func() (err error) {
		f.HasData, err = s.restoreTarget().HasData(ctx)
		return err
	}
	switch {
	case !f.NoFiles:
		return look()
	case s.env.Connect != nil: // the caller brings the log
		f.HasData = true
		return nil
	}
	return datastore.AwaitDatabase(ctx, s.logger, look)
}

// claim locks the --wal-dir, which keeps servers with different data directories from sharing it. It then makes the member directory.
func (s *starter) claim(ctx context.Context) error {
	if dir := s.opts.WALDir; dir != "" && s.walDir == nil {
		if err := disk.MkdirAllSynced(dir); err != nil {
			return fmt.Errorf("make the directory of the Raft log: %w", err)
		}
		err := datastore.AwaitUnused(ctx, s.logger, "the --wal-dir "+dir, func() (err error) {
			s.walDir, err = datastore.LockDir(dir, s.logger)
			return err
		})
		if err != nil {
			return err
		}
	}
	if _, err := datadir.DatabasePath(s.opts.DataDir); err != nil {
		return err
	}
	return cmp.Or(s.loadOptions(), datastore.Dirs(&s.opts).RemoveStrayFiles())
}

// unlockWALDir undoes the first part of claim.
func (s *starter) unlockWALDir() (err error) {
	if s.walDir != nil {
		err = s.walDir.Close()
		s.walDir = nil
	}
	return err
}

func (s *starter) open(ctx context.Context, step start.Step) (err error) {
	if s.cluster, err = cluster.Open(ctx, *s.member, step, s.facts.Dir); err == nil {
		s.atClose(s.cluster.Close)
	}
	return err
}

func (s *starter) examine(ctx context.Context) (err error) {
	f := &s.facts
	if f.State() == start.Superseded {
		f.Kept, err = cluster.ExamineSuperseded(ctx, s.memberFlags(), f.Dir)
		return err
	}
	err = datastore.AwaitUnused(ctx, s.logger, "the data directory "+f.DataDir, func() (err error) {
		s.files = cluster.ListFiles(f.Dir.Dirs)
		f.Remains, err = cluster.ExamineDamaged(ctx, f.Dir.Dirs)
		return cmp.Or(err, datadir.CheckForeign(f.DataDir)) // a repair may have begun meanwhile
	})
	if err != nil {
		return fmt.Errorf("examine the damaged data: %w", err)
	}
	s.logger.Warn("do not empty the data directory: this server rejoins automatically, once a leader is known to have its writes")
	return nil
}
