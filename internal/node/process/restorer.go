package process

import (
	"context"
	"errors"
	"log/slog"

	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/past/restore"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/server/config"
)

// Restorer checks the flags of --restore-if-empty, and returns a function that does its work. The function's argument is the data
// directory, or the name of the log in Postgres. Restorer returns nil without the flag.
func Restorer(opts config.Options, host Host) (func(ctx context.Context, store string) error, error) {
	if !opts.RestoreIfEmpty {
		return nil, nil
	}
	settings, err := restoreSettingsOf(&opts, host)
	if err != nil {
		return nil, err
	}
	conditions := condition.NewListOn(opts.Machine, host.Logger)
	waiting := waitReporterOf(&opts, host)
	r, err := newRestoreIfEmpty(settings, waiting, conditions)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, store string) error {
		if hasFiles(&opts) {
			opts.DataDir = store
		} else {
			opts.DatastoreName = store
		}
		if err := waiting.begin(ctx, probeSettingsOf(&opts, host), conditions); err != nil {
			return err
		}
		defer waiting.close()
		return r.run(ctx)
	}, nil
}

// restoreSettingsOf translates the flags of --restore-if-empty. The destination keeps o: the store's name and the cluster's token
// may be chosen after the flags were checked.
func restoreSettingsOf(o *config.Options, host Host) (restoreSettings, error) {
	switch {
	case o.InMemory():
		return restoreSettings{}, errors.New("--restore-if-empty is not possible with a store in memory: use a data directory or Postgres")
	case o.Discovers():
		return restoreSettings{}, errors.New("--restore-if-empty is not possible with discovery: name the members in --initial-cluster")
	}
	return restoreSettings{
		place:        backupPlaceOf(o, host),
		storeID:      o.BackupStore,
		identityFile: o.BackupIdentityFile,
		recipients:   o.BackupRecipients,
		interval:     o.BackupContinuous,
		destination:  restore.Destination{Flags: o, Postgres: host.Postgres, Logger: host.Logger, AtStart: true},
		hasFiles:     hasFiles(o),
		newVacancy:   func(ctx context.Context) (*cluster.Vacancy, error) { return newVacancy(ctx, o, host.Logger) },
	}, nil
}

// newVacancy implements restoreSettings.newVacancy. A single server gets one too if it has a peer URL of its own: its cluster may have grown.
func newVacancy(ctx context.Context, o *config.Options, logger *slog.Logger) (*cluster.Vacancy, error) {
	others, err := o.Others()
	alone := len(others) == 0
	switch usual := config.Default().AdvertisePeerURLs; {
	case err != nil || !hasFiles(o) || o.Peers != "": // with --peers, all peers have said that they are empty
		return nil, err
	case alone && o.ClusterState != config.ClusterStateNew:
		return nil, errors.New("--initial-cluster-state=existing needs the other members in --initial-cluster")
	case !alone && o.ForceNewCluster:
		return nil, errors.New("--force-new-cluster needs a member that has data: remove the flag")
	case alone && (len(o.ListenPeerURLs) == 0 || o.AdvertisePeerURLs.String() == usual.String()):
		return nil, nil
	}
	member, err := clusterOptionsOf(o, logger)
	if err != nil {
		return nil, err
	}
	return cluster.NewVacancy(ctx, member)
}
