package process

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// This file carries out the steps of package start, which has the decisions.

// pollBackoff is the pause between two attempts to found or join.
var pollBackoff = wait.Backoff{First: 100 * time.Millisecond, Max: 2 * time.Second}

// steadyPause is the pause of a server that waits for the operator, or for the members of --initial-cluster to agree.
const steadyPause = time.Second

// A starter takes one server from its directories to a loaded store.
type starter struct {
	*assembly
	facts   start.Facts
	waiting *waitReporter
	// memberOptions is called when the options are first needed, because it may write certificates into the data directory.
	memberOptions func() (cluster.Options, error)
	restorer      *backups.Restorer // nil without a destination for backups
	// beginWaiting is called when the gate holds the server, so that probes are answered. Optional.
	beginWaiting func(context.Context) error

	member   *cluster.Options // the result of memberOptions, or nil
	founders *start.Founders  // without answers; nil until it is needed
	cluster  *cluster.Cluster // nil until the log is open
	files    string           // cluster.ListFiles from before the damaged data were read

	// The server has waited in this state since that time. The peer port is closed if waiter is nil.
	state         start.State
	since         time.Time
	waiter        *cluster.Waiter
	majoritySince time.Time // zero while no majority is vacant
	reported      *condition.Part
	reasons       reminder.Latest
	holds         reminder.Reminder // the reasons of the gate
	inUse         datastore.Patience
	// unnoted is the history that start.NoteOther has failed to write. Each wait tries again.
	unnoted *peerspb.State
}

func newStarter(a *assembly, waiting *waitReporter, memberOptions func() (cluster.Options, error)) *starter {
	return &starter{assembly: a, waiting: waiting, memberOptions: memberOptions, reported: a.conditions.NewPart()}
}

// run is the loop of a start. It returns when the log is open, or with start.Serve. Cluster.Start runs it again for the loaded store.
func (s *starter) run(ctx context.Context) error {
	defer s.leaveState()
	for ctx.Err() == nil {
		var err error
		s.followRoll()
		if s.facts.Evicted {
			s.facts.Reenroll = s.keeper.Reenroll()
		}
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

// loadOptions sets s.member, once.
func (s *starter) loadOptions() error {
	if s.member != nil {
		return nil
	}
	o, err := s.memberOptions()
	s.member = &o
	return err
}

func (s *starter) restoreTarget() restore.Target {
	return restore.Target{Flags: &s.opts, Database: s.host.Database, Logger: s.logger, AtStart: true}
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
	case s.host.Connect != nil: // the caller brings the log
		f.HasData = true
		return nil
	}
	return datastore.AwaitDatabase(ctx, s.logger, look)
}

// claim locks the --wal-dir, which keeps servers with different data directories from sharing it. It then makes the member directory.
func (s *starter) claim(ctx context.Context) error {
	if dir := s.opts.WALDir; dir != "" && s.walDir == nil {
		if err := syncdir.MkdirAll(dir); err != nil {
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

func (s *starter) open(ctx context.Context, step start.Step) (err error) {
	s.member.Loaded = func(ctx context.Context, c *cluster.Cluster) error {
		s.facts.Store = c.Describe()
		defer func() { s.facts.Store = nil }() // the facts outlive the start, and must not keep its index
		return s.run(ctx)
	}
	if s.cluster, err = cluster.Open(ctx, *s.member, step, s.facts.Dir); err == nil {
		s.log, s.group, s.closer = s.cluster.Log(), s.cluster, s.cluster
		s.logFiles = s.cluster.Log()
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

// enterState is called before the server asks or waits. With --peers, a server that cannot run answers on the peer port from then on.
func (s *starter) enterState(ctx context.Context) error {
	f := &s.facts
	state := f.State()
	if state == s.state {
		return nil
	}
	s.leaveState()
	s.state, s.since = state, time.Now()
	switch state {
	case start.Member, start.Recovering:
		return nil
	case start.Beginning:
		if f.HasBackup { // the destination may hang
			s.waiting.report("the server has no data, and looks for a backup")
		}
		return s.listen(ctx)
	}
	if f.Claimed = false; s.walDir != nil { // the operator may now work on the files
		_ = s.walDir.Close() // nothing was written
		s.walDir = nil
	}
	if f.TakesOrders() {
		datadir.VoidOrders(f.DataDir)
	}
	if err := s.loadOptions(); err != nil {
		return err
	}
	own, refusal := f.Introduce()
	err := s.openWaiter(ctx, own, status.Error(codes.Unavailable, refusal))
	if err == nil && state != start.Superseded && state != start.Misplaced {
		s.logger.Info("this server is not a member: asking the peers for a cluster", "has_old_data", state != start.Empty)
	}
	return err
}

// listen opens the peer port of a server that the gate may hold, so that it hears the members of an earlier store.
func (s *starter) listen(ctx context.Context) (err error) {
	f := &s.facts
	if !f.HasPeerPort {
		return nil
	}
	if err := s.loadFounders(ctx); err != nil {
		return err
	}
	if f.Others > 0 {
		return s.openWaiter(ctx, nil, errNoMember)
	}
	if s.waiter, err = cluster.OpenWaiter(ctx, *s.member, nil, errNoMember); err != nil { // a single server can run without that port
		s.logger.Warn("the peer port cannot be opened, so calls of an earlier cluster would go unnoticed", "error", err)
		f.HasPeerPort = false
	}
	return nil
}

var errNoMember = status.Error(codes.Unavailable, "the server is not a member of any cluster yet")

func (s *starter) leaveState() {
	s.closeWaiter()
	s.reported.Report()
	s.state, s.reasons = "", reminder.Latest{}
}

func (s *starter) openWaiter(ctx context.Context, own *peerspb.State, refusal error) error {
	return datastore.AwaitUnused(ctx, s.logger, "a peer URL's address", func() (err error) {
		s.waiter, err = cluster.OpenWaiter(ctx, *s.member, own, refusal)
		return err
	})
}

func (s *starter) closeWaiter() {
	if s.waiter != nil {
		s.waiter.Close()
		s.waiter = nil
	}
}

func (s *starter) askPeers(ctx context.Context) error {
	f := &s.facts
	if err := s.enterState(ctx); err != nil {
		return err
	}
	if s.waiter == nil { // a Recovering server
		f.Surveys = append(f.Surveys, cluster.AskPeers(ctx, *s.member, nil, nil))
		return nil
	}
	var end *peerspb.End
	if s.state == start.Damaged {
		end = f.Remains.End
	}
	f.Surveys = append(f.Surveys, cluster.AskPeers(ctx, *s.member, s.waiter.State(), end))
	f.Listened, f.Caller = s.waiter.Heard()
	f.Changed = end != nil && cluster.ListFiles(f.Dir.Dirs) != s.files
	return nil
}

func (s *starter) askToJoin(ctx context.Context, step start.Step) (err error) {
	f := &s.facts
	s.reported.Report()
	if f.Admission, err = s.waiter.AskToJoin(ctx, *s.member, step); err != nil || ctx.Err() != nil {
		return s.wait(ctx, cmp.Or(err, ctx.Err()))
	}
	if s.state != start.Empty {
		s.logger.Warn("the data of the removed member is set aside; you may delete it", "kept", datadir.MemberDir(f.DataDir)+datadir.AsideSuffix)
		if err := f.Dir.SetAside(); err != nil {
			return err
		}
	}
	f.Rejoined = f.Rejoined || f.Remains != nil
	f.Ended = start.Transition{}
	s.forget()
	s.waiting.report("the server is joining its cluster")
	return s.restoreTarget().Clear(ctx)
}

func (s *starter) loadFounders(ctx context.Context) (err error) {
	if err = s.loadOptions(); err == nil && s.founders == nil {
		s.founders, err = cluster.Founders(ctx, s.member.Flags)
	}
	return err
}

func (s *starter) askFounders(ctx context.Context) error {
	f := &s.facts
	if err := cmp.Or(s.enterState(ctx), s.loadFounders(ctx)); err != nil {
		return err
	}
	f.Founders = new(*s.founders)
	f.Founders.Answers = cluster.AskMembers(ctx, s.member.Dialing, s.founders.Others)
	if s.waiter == nil {
		return nil
	}
	f.Listened, f.Caller = s.waiter.Heard()
	if !f.Founders.VacantMajority() {
		s.majoritySince = time.Time{}
		return nil
	}
	s.majoritySince = cmp.Or(s.majoritySince, time.Now())
	f.Founders.MajorityFor = time.Since(s.majoritySince)
	return nil
}

func (s *starter) listBackup(ctx context.Context) error {
	f := &s.facts
	if err := s.enterState(ctx); err != nil {
		return err
	}
	f.Backup = s.restorer.Look(ctx)
	switch {
	case !f.HasPeerPort:
	case f.RestoreIfEmpty && f.Backup.Found:
		s.waiter.Refuse(cluster.VacantRefusal(start.Vacant{Member: s.founders.Self.ID, Cluster: s.founders.Cluster}))
	default:
		s.waiter.Refuse(errNoMember)
	}
	return nil
}

func (s *starter) restore(ctx context.Context, step start.Step) (err error) {
	f := &s.facts
	switch {
	case step.Action == start.Restore:
		err = s.restorer.Restore(ctx, s.waiting.report)
	case step.Admission != nil:
		s.logger.Info("the cluster runs, and expects this member: it gets its data from the leader, not from the backup")
		err = s.restoreTarget().Clear(ctx)
	case f.NoFiles:
		// Another server on this database may see a backup, and be restoring it. In a directory, the traces of a restore refuse the start.
		err = s.restoreTarget().Clear(ctx)
	}
	if err != nil {
		return s.afterFailure(ctx, err)
	}
	f.MayBeEmpty = step.Action == start.Begin && step.Admission == nil
	if f.MayBeEmpty && f.RestoreIfEmpty {
		s.logger.Info("the destination holds no backup: nothing is restored", "place", s.opts.BackupDestination().String())
	}
	s.leaveState()
	f.Admission = step.Admission
	s.forget()
	if s.waiting.reason.Load() != nil {
		s.waiting.report("the server is starting")
	}
	return nil
}

// wait reports why the server waits, sleeps, and answers the operator.
func (s *starter) wait(ctx context.Context, why error) error {
	if err := s.enterState(ctx); err != nil {
		return err
	}
	if gated, ok := errors.AsType[start.Gated](why); ok {
		return s.hold(ctx, gated.Why)
	}
	f, pause := &s.facts, steadyPause
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if s.state == start.Empty || s.state == start.Former || s.state == start.Damaged {
		pause = pollBackoff.PollPause(time.Since(s.since))
	}
	s.explain(why)
	f.Heard = start.Heard{}
	if wait.Sleep(ctx, pause) && f.Dir != nil && f.TakesOrders() {
		s.takeOrder(ctx)
	}
	return nil
}

// explain publishes a reason to wait. The log omits what passes within seconds.
func (s *starter) explain(why error) {
	if c, ok := errors.AsType[condition.Condition](why); ok { // a condition logs itself
		s.reported.Report(c)
		s.waiting.reportFor(c.Name, why.Error())
		return
	}
	s.reported.Report()
	s.waiting.publish(waitReason{text: why.Error(), spare: errors.As(why, new(selfmanage.SpareError))})
	passing := errors.As(why, new(start.Transient)) && time.Since(s.since) < cluster.QuietTime
	if !passing && len(s.conditions.All()) == 0 && s.reasons.Due(why.Error()) {
		s.logger.Warn("this server is not a member, and waits", "reason", why.Error())
	}
}

func (s *starter) takeOrder(ctx context.Context) {
	f := &s.facts
	order := f.Dir.Obey(s.logger, func(order datadir.Order, _ bool) (string, error) {
		return f.Judge(order, cluster.AskPeers(ctx, *s.member, s.waiter.State(), nil))
	})
	switch {
	case order == datadir.NoOrder:
		return
	case s.state == start.Damaged:
		s.logger.Warn("the operator has accepted the loss of the damaged data")
	case order == datadir.Accept:
		s.logger.Warn("the operator has accepted the loss of this member's writes", "revision", f.Kept.Own.Revision)
	default:
		s.logger.Warn("the operator has ordered this member to recover the cluster, and discards the other history")
	}
	s.leaveState()
	s.waiting.report("the server is starting")
	f.Kept = nil
	s.forget()
}
