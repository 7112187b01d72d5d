package process

import (
	"context"

	"github.com/keelson-io/keelson/internal/backup/backups"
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
	if err := s.openRestorer(); err != nil {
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

// openRestorer lets the start look into the backup's destination.
func (s *starter) openRestorer() (err error) {
	s.restorer, err = backups.NewRestorer(s.restoreTarget(), &s.remedies)
	return err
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
