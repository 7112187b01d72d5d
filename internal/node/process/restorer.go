package process

import (
	"context"
	"errors"

	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/server/config"
)

// Restorer checks the flags of --restore-if-empty, and returns a function that does its work. The function's argument is the data
// directory, or the name of the log in Postgres. Restorer returns nil without the flag.
func Restorer(opts config.Options, host Host) (func(ctx context.Context, store string) error, error) {
	if !opts.RestoreIfEmpty {
		return nil, nil
	}
	a := newAssembly(opts, host)
	s := newStarter(a, waitReporterOf(&opts, host), a.clusterOptions)
	if err := s.useRestoreFlags(); err != nil {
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

// useRestoreFlags turns on --restore-if-empty, if it is set. The restorer keeps the options: the store's name and the cluster's token
// may be chosen after the flags were checked.
func (s *starter) useRestoreFlags() error {
	switch o := &s.opts; {
	case !o.RestoreIfEmpty:
		return nil
	case o.InMemory():
		return errors.New("--restore-if-empty is not possible with a store in memory: use a data directory or Postgres")
	case o.Discovers():
		return errors.New("--restore-if-empty is not possible with discovery: name the members in --initial-cluster")
	default:
		s.restorer = &restoreIfEmpty{
			place: backupPlaceOf(o, s.host), storeID: o.BackupStore, identityFile: o.BackupIdentityFile, recipients: o.BackupRecipients,
			interval: o.BackupContinuous, into: s.restoreTarget(), logger: s.logger,
		}
		return s.restorer.check()
	}
}

// followRoll takes up a changed list of machines. Answers and terms that were about the old list no longer count.
func (s *starter) followRoll() {
	if s.keeper == nil || s.cluster != nil {
		return
	}
	f := &s.facts
	if now := new(s.memberFlags()).Settings(s.restorer != nil); now.Terms != f.Terms || now.Evicted != f.Evicted {
		s.useFlags()
		s.leaveState()
		f.Heard = start.Heard{}
	}
}

// useFlags translates the flags for package start.
func (s *starter) useFlags() {
	o, f := &s.opts, &s.facts
	f.Settings = new(s.memberFlags()).Settings(s.restorer != nil)
	f.NoFiles, f.NoMember = !hasFiles(o), !hasFiles(o)
	hasOwnURL := len(o.ListenPeerURLs) > 0 && o.AdvertisePeerURLs.String() != config.Default().AdvertisePeerURLs.String()
	f.AsksFounders = hasFiles(o) && o.Peers == "" && (f.Others > 0 || hasOwnURL)
}
