package backups

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// continuous is the continuous backup of a store.
type continuous struct {
	set        *Set
	target     destination.Target
	recipients []age.Recipient

	// attach sets these fields.
	*ship.Shipper
	server Server

	// open sets these fields.
	store   *store.Store
	auditor *audit.Auditor

	// complete is set at the stop, if the backup has all that this server has acknowledged.
	complete atomic.Bool
	// notUploaded is set at the stop, if the last upload has failed and the backup is not complete. It is not the result of run,
	// which would end the store under the other tasks that finish their work.
	notUploaded error
}

func newContinuous(b *Set) (c *continuous, err error) {
	c = &continuous{set: b}
	if c.recipients, err = agekeys.Recipients(b.flags.BackupRecipients); err != nil {
		return nil, err
	}
	c.target, err = Open(b.flags)
	return c, err
}

func (c *continuous) attach(to *store.Options, server Server) {
	f, remedies := c.set.flags, c.set.remedies
	chosen, _ := archive.ParseStoreID(f.BackupStore) // NewRestorer has checked it
	c.server = server
	c.Shipper = ship.New(ship.Options{
		Place: c.target, Interval: f.BackupContinuous, KeepFor: f.BackupKeepFor, Machine: f.Machine,
		Recipients: c.recipients, Unencrypted: f.BackupUnencrypted, SnapshotsEncrypted: c.snapshotsEncrypted,
		Conditions: to.Conditions, Buried: remedies.Timeline, Rival: remedies.Rival,
		Issuer: server.Issuer, Chosen: chosen, NewStore: server.HostedAs,
	}, to.Logger)
	a := store.Attachment{Open: c.open, Run: c.run, Span: store.PastLastWrite, Offer: c.offer, Hold: c.Shipper}
	if _, ok := to.Group.(store.Replicated); ok {
		a.Observe = c.observeLeader
	}
	to.Attach(a)
}

// snapshotsEncrypted reports whether the newest snapshot in the destination is encrypted.
func (c *continuous) snapshotsEncrypted(ctx context.Context) (bool, error) {
	all, err := source.Snapshots(ctx, c.target)
	return backup.LastEncrypted(all, 0), explainUnlisted(err)
}

func (c *continuous) open(s *store.Store) error {
	c.store = s
	c.auditor = audit.Continuous(c.set.auditOptions(s), c.Shipper)
	o := s.Options()
	source := ship.Source{Store: s.Data, Log: o.Log, InCharge: s.Group.InCharge, Tenure: s.Tenure, Corrupt: s.Corrupt, HighestClaim: c.auditor.HighestClaim}
	if !c.server.hosted() { // a host writes one mark for all its stores
		source.Members, source.Marked = c.members, audit.MarkReporter(o.Conditions, c.target.String())
	}
	asked := s.Guard.AddBackup(c.recall)
	source.Compare, source.Vanished = asked.Ask, asked.Forget
	if r := s.Relaxed(); r != nil {
		source.Store = durableStore{s.Data}
		source.Delay = r.Interval
		source.Hidden = func() (*mvcc.Index, time.Time) {
			d := s.Data.Durability()
			return d.Index, d.Until
		}
	}
	c.Attach(source)
	return nil
}

func (c *continuous) members() (cluster uint64, all []archive.MarkedMember) {
	for _, m := range c.store.Group.Members() {
		all = append(all, archive.MarkedMember{Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs})
	}
	return c.store.ClusterID(), all
}

// observeLeader is an sqllog.Observer. Under Raft only the leader appends.
func (c *continuous) observeLeader(u sqllog.Update) {
	if u.Kind == sqllog.Appended {
		c.Led()
	}
}

func (c *continuous) offer() store.Offer {
	return store.Offer{Metrics: c.Shipper, Proofs: restoreProof("the continuous backup", c.auditor.Prove)}
}

// run keeps the backup until ctx ends, and then uploads the rest. It does so also if the store has stopped at once.
func (c *continuous) run(ctx context.Context) error {
	if !c.server.AwaitData(ctx) {
		return nil
	}
	// The end is noted before the last upload begins. Other servers may append more meanwhile, but this one has not acknowledged that.
	var end atomic.Int64
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	context.AfterFunc(ctx, func() {
		end.Store(c.store.Data.Index().End.Position)
		stop()
	})
	defer c.auditor.Start(running)()
	err := c.Run(running)
	if c.server.hosted() {
		last, cancel := context.WithTimeout(context.WithoutCancel(ctx), store.StopTime)
		defer cancel()
		c.auditor.Finish(last)
	}
	c.complete.Store(end.Load() > 0 && c.Covers(end.Load()))
	if err != nil && !c.complete.Load() {
		// With %w, an upload that ran out of time would pass for the cancellation of a normal stop.
		c.notUploaded = fmt.Errorf("the continuous backup may lack the last writes, so keep this server's data until it has run again: %v", err)
	}
	return nil
}

func (c *continuous) state() *usagepb.BackupState {
	state := &usagepb.BackupState{IntervalMs: c.set.flags.BackupContinuous.Milliseconds(), InCharge: c.store.Group.InCharge()}
	if state.InCharge {
		safeAt, failing := c.Progress()
		state.LastUnixMs = max(safeAt.UnixMilli(), 0)
		state.Failing = failing
		state.Failure = audit.Cause(c.Failure())
	}
	return state
}

// durableStore shows the continuous backup only what is on the disk. A crash may take back a relaxed write, and the backup would then
// have a write that the store lacks.
type durableStore struct{ *sqllog.Store }

func (d durableStore) Index() *mvcc.Index { return d.Durability().Index }

func (d durableStore) Linearizable(ctx context.Context) (*mvcc.Index, error) {
	_, err := d.Store.Linearizable(ctx)
	return d.Index(), err
}
