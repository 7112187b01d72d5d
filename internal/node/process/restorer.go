package process

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/server/config"
)

// Restorer checks the flags of the backup, and returns a function that passes the gate of package start. That function restores the
// backup, or waits, unless an empty store may begin. Its argument is the data directory, or the name of the log in Postgres.
// Restorer returns nil without a backup.
func Restorer(opts config.Options, host Host) (func(ctx context.Context, store string) error, error) {
	if !opts.BackupDestination().IsSet() {
		return nil, nil
	}
	a := newAssembly(opts, host)
	s := newStarter(a, waitReporterOf(&opts, host), a.clusterOptions)
	if err := s.useBackupFlags(); err != nil {
		return nil, err
	}
	return func(ctx context.Context, store string) error {
		if hasFiles(&opts) {
			a.opts.DataDir = store
		} else {
			a.opts.DatastoreName = store
		}
		if err := s.waiting.begin(ctx, probeSettingsOf(&a.opts, host), a.conditions); err != nil {
			return err
		}
		defer s.waiting.close()
		s.facts = start.Facts{}
		s.useFlags()
		s.facts.Peers, s.facts.NoMember = nil, true
		return s.run(ctx)
	}, nil
}

// useBackupFlags lets the start look into the backup's destination. The restorer keeps the options: the store's name and the cluster's
// token may be chosen after the flags were checked.
func (s *starter) useBackupFlags() error {
	o := &s.opts
	switch {
	case o.RestoreIfEmpty && o.InMemory():
		return errors.New("--restore-if-empty is not possible with a store in memory: use a data directory or Postgres")
	case o.RestoreIfEmpty && o.Discovers():
		return errors.New("--restore-if-empty is not possible with discovery: name the members in --initial-cluster")
	case o.InMemory() || !o.BackupDestination().IsSet():
		return nil
	}
	s.restorer = &restorer{
		place: backupPlaceOf(o, s.host), into: s.restoreTarget(), logger: s.logger,
		watch: restore.Watch{Interval: o.BackupContinuous, Machine: o.Machine},
	}
	return s.restorer.check()
}

// followRoll takes up a changed list of machines. Answers and terms that were about the old list no longer count.
func (s *starter) followRoll() {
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
	f.NoFiles, f.NoMember = !hasFiles(o), !hasFiles(o)
	f.HasBackup, f.HasPKI = s.restorer != nil, s.keeper != nil && !o.InMemory()
}
