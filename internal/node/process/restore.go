package process

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/base/headroom"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/restore"
	"github.com/keelson-io/keelson/server/config"
)

// This file implements --restore-if-empty. A server without data repeats these steps until one of them decides:
//
//  1. If a store has appeared, start on it.
//  2. List the place. Then ask the other members, if there are any (see cluster.Vacancy).
//  3. If a running cluster expects this member, join it.
//  4. If the place was read, and holds no trace of a backup, start empty. Nothing else leads to an empty store.
//  5. If the backup has stopped growing, the place has nothing newer, and the other members agree, restore the newest moment.
//  6. List the place again. If it has changed, the store runs somewhere: discard the new data. Otherwise move them into place.
//
// A cause outside the server, such as the bucket or another member, makes it wait. Its own flags and disk make the start fail.

const (
	// The pause between two attempts is an eighth of the time waited, within these bounds. Each attempt lists the place, which costs money.
	minRestorePause, maxRestorePause = 100 * time.Millisecond, 10 * time.Second
	// badBackupPause follows an attempt that could not read an object. Such an attempt may have downloaded much.
	badBackupPause = time.Minute
	// afterGrowth multiplies that time once the backup was seen to grow.
	afterGrowth = 5
	// restoreLogInterval is the time between two lines about the progress.
	restoreLogInterval = 5 * time.Second
)

// postponed is the reason why an attempt has decided nothing.
type postponed struct{ error }

func (e postponed) Unwrap() error { return e.error }

// comeback is the state of --restore-if-empty during one start.
type comeback struct {
	*Process
	place      objectTarget
	identities []age.Identity

	vacancy   *cluster.Vacancy // nil if the server cannot be a member of a larger cluster
	alone     bool             // --initial-cluster has no other member
	catalog   *archive.Catalog // the last listing
	seen      restore.Extent   // of the last listing
	seenSince time.Time
	grown     bool // the extent has changed since the first listing
}

type objectTarget interface {
	backup.Target
	archive.Objects
}

// Restorer checks the flags of --restore-if-empty, and returns a function that does its work. The function's argument is the data
// directory, or the name of the log in Postgres. Restorer returns nil without the flag.
func Restorer(opts config.Options, host Host) (func(ctx context.Context, store string) error, error) {
	p := &Process{opts: opts, host: host, logger: host.Logger, conditions: condition.NewList(host.Logger)}
	c, err := p.newComeback()
	if c == nil {
		return nil, err
	}
	return func(ctx context.Context, store string) error {
		if p.hasFiles() {
			p.opts.DataDir = store
		} else {
			p.opts.DatastoreName = store
		}
		if err := p.openLobby(ctx); err != nil {
			return err
		}
		defer func() { p.lobby.close(); p.lobby = nil }()
		return c.run(ctx)
	}, nil
}

// newComeback returns nil without --restore-if-empty. It refuses what would fail on the day of a loss, even if the server has data now.
// It does not touch the place.
func (p *Process) newComeback() (_ *comeback, err error) {
	o, c := &p.opts, &comeback{Process: p}
	switch {
	case !o.RestoreIfEmpty:
		return nil, nil
	case o.InMemory():
		return nil, errors.New("--restore-if-empty is not possible with a store in memory: use a data directory or Postgres")
	case o.Discovers():
		return nil, errors.New("--restore-if-empty is not possible with discovery: name the members in --initial-cluster")
	case o.BackupDir != "":
		c.place = backup.NewReadDir(o.BackupDir)
	default:
		target, err := p.openTarget()
		if err != nil {
			return nil, err
		}
		if c.place, _ = target.(objectTarget); c.place == nil {
			return nil, fmt.Errorf("--restore-if-empty: %s cannot hold a continuous backup", target)
		}
	}
	if o.BackupStore != "" {
		if _, err := archive.ParseStoreID(o.BackupStore); err != nil {
			return nil, fmt.Errorf("--backup-store: %w", err)
		}
	}
	if c.identities, err = agekeys.Identities(o.BackupIdentityFile); err != nil {
		return nil, err
	}
	if err := agekeys.CheckPair(c.identities, o.BackupRecipients); err != nil {
		return nil, err
	}
	return c, nil
}

func (c *comeback) site() restore.Site {
	return restore.Site{Flags: &c.opts, Postgres: c.host.Postgres, Logger: c.logger, AtStart: true}
}

func (c *comeback) hasData(ctx context.Context) (has bool, err error) {
	if c.hasFiles() {
		return c.site().HasData(ctx)
	}
	err = postgres.Await(ctx, c.logger, func() error {
		has, err = c.site().HasData(ctx)
		return err
	})
	return has, err
}

// run returns nil when the server may open its log.
func (c *comeback) run(ctx context.Context) error {
	if has, err := c.hasData(ctx); has || err != nil {
		return err
	}
	c.logger.Info("the server has no data: looking for a backup", "place", c.place.String())
	c.sayWaiting("the server has no data, and looks for a backup")
	if err := c.findMembers(ctx); err != nil {
		return err
	}
	defer c.hush()
	defer c.report(nil)
	var reasons reminder.Reminder
	for start := time.Now(); ; {
		err := c.attempt(ctx)
		c.report(err)
		pause := min(max(time.Since(start)/8, minRestorePause), maxRestorePause)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil:
			c.sayWaiting("the server is starting")
			return nil
		case errors.Is(err, restore.ErrOvertaken), errors.Is(err, archive.ErrNoIdentity), errors.Is(err, archive.ErrWrongKey):
			return fmt.Errorf("--restore-if-empty: %w", c.withRemedy(err))
		case errors.Is(err, drivers.ErrNoSpace):
			return fmt.Errorf("--restore-if-empty: the disk is full, and nothing was restored: free twice the size of the keys and values (%w)", err)
		case errors.Is(err, restore.ErrBusy), errors.Is(err, postgres.ErrBusy), errors.Is(err, restore.ErrHasData), errors.Is(err, postgres.ErrExists):
			err = errors.New("another server is making the store")
		case errors.As(err, new(*archive.BadObjectError)):
			pause = badBackupPause
		case !errors.As(err, new(postponed)) && !errors.Is(err, restore.ErrBackup):
			return fmt.Errorf("--restore-if-empty: %w", err)
		}
		c.sayWaiting("the server has no data: " + c.withRemedy(err).Error())
		if len(c.conditions.All()) == 0 && reasons.Due(err.Error()) { // a condition logs itself
			c.logger.Warn("the server has no data, and waits before it restores or starts empty", "reason", c.withRemedy(err).Error())
		}
		if !wait.Sleep(ctx, pause) {
			return ctx.Err()
		}
		if has, err := c.hasData(ctx); has || err != nil {
			return err
		}
	}
}

// report sets the condition that the result of an attempt stands for, and clears the others.
func (c *comeback) report(err error) {
	for name, holds := range map[condition.Name]bool{
		condition.NewerBackup:   restore.PassesOver(err) || errors.Is(err, errOnlySnapshots),
		condition.BackupInUse:   errors.Is(err, errInUse),
		condition.SeveralStores: errors.Is(err, archive.ErrSeveralStores),
	} {
		if holds {
			c.conditions.Set(condition.Condition{Name: name, Text: "the server has no data, and waits: " + err.Error(), Remedy: c.remedyFor(err)})
		} else {
			c.conditions.Clear(name)
		}
	}
}

// withRemedy adds what the operator can do to an error of package archive.
func (c *comeback) withRemedy(err error) error {
	if remedy := c.remedyFor(err); remedy != "" {
		return fmt.Errorf("%w. %s", err, remedy)
	}
	return err
}

func (c *comeback) remedyFor(err error) string {
	notWhole, _ := errors.AsType[*archive.NotWholeError](err)
	newer, _ := errors.AsType[*restore.NewerSnapshotError](err)
	buried, _ := errors.AsType[*archive.BuriedError](err)
	switch {
	case errors.Is(err, archive.ErrNoIdentity), errors.Is(err, archive.ErrWrongKey):
		return "Give the file with its secret key as --backup-identity-file"
	case errors.Is(err, archive.ErrSeveralStores):
		return "Choose one with --backup-store"
	case errors.Is(err, errInUse):
		return "Stop that server, or start this one without --restore-if-empty and with a place of its own"
	case errors.Is(err, errOnlySnapshots):
		return "Restore one with keelson snapshot restore. " + startEmpty
	case newer != nil:
		return fmt.Sprintf(`Restore it with "%s". To give it up, run: %s`, restore.SnapshotCommand(&c.opts, newer.Snapshot),
			restore.AcceptCommand(&c.opts, "--snapshot="+newer.Snapshot.Name()))
	case buried != nil:
		t := buried.Buried[0]
		return fmt.Sprintf("To get the writes back, run keelson restore with --timeline=%s. To give them up, run: %s", t.ID, c.acceptCommand(t))
	case errors.Is(err, archive.ErrContested):
		return "Choose one with keelson restore --timeline"
	case notWhole != nil && len(notWhole.Nearest) == 0:
		return "Nothing can be restored. " + startEmpty
	case notWhole != nil, errors.As(err, new(*archive.BadObjectError)):
		return "To go on from an earlier moment, run keelson restore --to REVISION"
	}
	return ""
}

// acceptCommand returns the command that gives up a timeline of the last listing. It needs the key to find a branch that has no note.
func (c *comeback) acceptCommand(t *archive.Timeline) string {
	flags := []string{"--backup-store=" + c.seen.Store.String(), "--timeline=" + t.ID.String()}
	if t.Trunk != nil && c.opts.BackupIdentityFile != "" {
		flags = append(flags, "--backup-identity-file="+restore.Absolute(c.opts.BackupIdentityFile))
	}
	return restore.AcceptCommand(&c.opts, flags...)
}

const startEmpty = "To begin an empty store, move the old backup out of the place"

// findMembers sets c.vacancy. A single server gets one too if it has a peer URL of its own: its cluster may have grown.
func (c *comeback) findMembers(ctx context.Context) error {
	others, err := c.opts.Others()
	c.alone = len(others) == 0
	switch usual := config.Default().AdvertisePeerURLs; {
	case err != nil || !c.hasFiles() || c.opts.Peers != "": // with --peers, all peers have said that they are empty
		return err
	case c.alone && c.opts.ClusterState != config.ClusterStateNew:
		return errors.New("--initial-cluster-state=existing needs the other members in --initial-cluster")
	case !c.alone && c.opts.ForceNewCluster:
		return errors.New("--force-new-cluster needs a member that has data: remove the flag")
	case c.alone && (len(c.opts.ListenPeerURLs) == 0 || c.opts.AdvertisePeerURLs.String() == usual.String()):
		return nil
	}
	o, err := c.clusterOptions()
	if err == nil {
		c.vacancy, err = cluster.NewVacancy(ctx, o)
	}
	return err
}

func (c *comeback) hush() {
	if c.vacancy != nil {
		c.vacancy.Hush()
	}
}

// announce opens the peer port. A single server does without, if it cannot: it would not open that port otherwise.
func (c *comeback) announce(ctx context.Context) error {
	switch {
	case c.vacancy == nil:
	case !c.alone:
		return datastore.AwaitUnused(ctx, c.logger, "a peer URL's address", func() error { return c.vacancy.Announce(ctx) })
	default:
		if err := c.vacancy.Announce(ctx); err != nil {
			c.logger.Warn("the peer port cannot be opened, so calls of a running cluster would go unnoticed", "error", err)
			c.vacancy = nil
		}
	}
	return nil
}

// attempt takes steps 2 to 6.
func (c *comeback) attempt(ctx context.Context) error {
	store, unreadable := c.look(ctx)
	if store == nil {
		c.hush()
	} else if err := c.announce(ctx); err != nil {
		return err
	}
	survey := new(cluster.Survey)
	if c.vacancy != nil {
		survey = c.vacancy.Survey(ctx)
	}
	switch {
	case survey.Joinable != nil:
		c.logger.Info("the cluster runs, and expects this member: it gets its data from the leader, not from the backup")
		c.joinable = survey.Joinable
		return c.site().Clear(ctx)
	case unreadable != nil:
		return postponed{unreadable}
	case store == nil && len(survey.Vacant) > 0:
		return postponed{fmt.Errorf("%s holds no backup, but %s can see one: give all members the same place", c.place, strings.Join(survey.Vacant, ", "))}
	case store == nil:
		return c.startEmpty(ctx)
	}
	growing := c.checkQuiet(store)
	if c.vacancy != nil {
		if err := c.vacancy.MayRestore(survey); err != nil {
			return postponed{err}
		}
	}
	if growing != nil {
		return postponed{growing}
	}
	if err := restore.CheckNewest(ctx, c.catalog, store, c.identities); err != nil {
		return postponed{err}
	}
	return c.restore(ctx, store)
}

// look lists the place. It returns nil and no error only if the place holds no backup of any kind.
func (c *comeback) look(ctx context.Context) (*archive.Store, error) {
	catalog, err := archive.List(ctx, c.place)
	if err != nil {
		return nil, fmt.Errorf("the place cannot be read: %w", err)
	}
	c.catalog = catalog
	store, err := catalog.Choose(c.opts.BackupStore)
	switch {
	case !errors.Is(err, archive.ErrNoBackup):
		return store, err
	case c.opts.BackupStore != "":
		return nil, fmt.Errorf("%w. Check --backup-store and the place", err)
	case len(catalog.Strays) > 0:
		return nil, fmt.Errorf("%s holds objects that may be the rest of a backup, such as %q. %s", c.place, catalog.Strays[0], startEmpty)
	}
	scheduled, err := c.place.List(ctx)
	switch {
	case err != nil && (c.opts.BackupDir == "" || !errors.Is(err, fs.ErrNotExist)): // archive.List has found the parent directory
		return nil, fmt.Errorf("the place cannot be read: %w", err)
	case len(scheduled) > 0:
		backup.Sort(scheduled)
		return nil, fmt.Errorf("%w; the newest is %s%s", errOnlySnapshots, c.place, scheduled[len(scheduled)-1].Name())
	}
	return nil, nil
}

func (c *comeback) startEmpty(ctx context.Context) error {
	// Another server on this database may see a backup, and be restoring it. In a directory, the traces of a restore refuse the start.
	if !c.hasFiles() {
		if err := c.site().Clear(ctx); err != nil {
			return err
		}
	}
	c.logger.Info("the place holds no backup: nothing is restored", "place", c.place.String())
	return nil
}

var (
	errOnlySnapshots = errors.New("the place holds only scheduled backups")
	errWatching      = errors.New("the store may still run elsewhere, so its backup is watched first. It is restored if it stands still")
	errInUse         = errors.New("the backup has just been written to, so its store may still run elsewhere")
)

// checkQuiet returns an error unless this server has seen the backup stand still for longer than its server's interval. The times in the
// backup play no part: either clock may be wrong.
func (c *comeback) checkQuiet(s *archive.Store) error {
	if e := restore.ExtentOf(s); e != c.seen {
		c.grown = c.seen != restore.Extent{}
		c.seen, c.seenSince = e, time.Now()
	}
	quiet := restore.QuietTime(s, c.opts.BackupContinuous)
	if c.grown { // the writer ran a moment ago, and its clients may only be pausing
		quiet = min(afterGrowth*quiet, restore.MaxQuiet)
	}
	switch {
	case time.Since(c.seenSince) >= quiet:
		return nil
	case c.grown:
		return errInUse
	}
	return errWatching
}

func (c *comeback) restore(ctx context.Context, s *archive.Store) error {
	ctx = restore.Patiently(ctx, c.logger)
	listed, start := c.seen, time.Now()
	logged := start
	b := restore.Backup{
		Revision: s.Revision() + headroom.Revisions,
		Open: func() (*archive.View, error) {
			v, err := s.Open(ctx, archive.OpenOptions{Identities: c.identities})
			if err != nil {
				return nil, err
			}
			c.logger.Warn("restoring the backup", "store", v.Store.String(), "timeline", v.Timeline.String(), "moment", v.At.String())
			c.sayWaiting("restoring the backup")
			for _, note := range v.Notes {
				c.logger.Warn(note)
			}
			return v, nil
		},
		Progress: func(step string, done, total int64) {
			if time.Since(logged) >= restoreLogInterval {
				logged = time.Now()
				c.logger.Info(step, "keys", done, "of", total)
				c.sayWaiting(fmt.Sprintf("%s: %d of %d keys", step, done, total))
			}
		},
		Confirm: func() error {
			switch now, err := c.look(ctx); {
			case err != nil:
				return postponed{err}
			case now == nil || restore.ExtentOf(now) != listed:
				return postponed{errInUse}
			}
			return nil
		},
	}
	r, err := c.site().Restore(ctx, b)
	if err != nil && ctx.Err() != nil {
		c.logger.Warn("the restore was stopped, and begins again at the next start. If a startup probe stopped it, give that probe more time",
			"took", time.Since(start).String())
	}
	if err == nil {
		c.logger.Warn("the backup is restored; later writes are lost", "moment", r.At.String(), "age", time.Since(r.At.Time).Round(time.Second).String(),
			"keys", r.Keys, "leases", r.Leases, "alarms_left_out", r.Alarms, "revision", b.Revision, "took", time.Since(start).String())
	}
	return err
}
