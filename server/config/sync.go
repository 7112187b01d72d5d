package config

import (
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/server/settings"
)

func (f *flags) sync(o *Options) {
	f.text(&o.Sync, "sync", "strict: every write is fsynced before it is acknowledged. relaxed (single server only): Kubernetes' events and heartbeats "+
		"(such as Lease renewals) are acknowledged before the fsync, so a crash may lose the most recent ones. Relaxed mode reduces the wear on an "+
		"SD card, and keeps those writes fast while the card stalls.")
	f.duration(&o.SyncInterval, "sync-interval", "With --sync=relaxed: how long a relaxed write may stay in memory, from 1s to 1h. 0: 2 minutes.")
	f.text(&o.SyncRelaxedPrefixes, "sync-relaxed-prefixes", "With --sync=relaxed: more prefixes of keys whose writes are relaxed, separated by commas.")
}

func (o *Options) validateSync() error {
	const only = "--sync=relaxed is only for a single server with a data directory"
	switch o.Sync {
	case "", settings.SyncStrict:
		if o.SyncInterval != 0 || o.SyncRelaxedPrefixes != "" {
			return errors.New("--sync-interval and --sync-relaxed-prefixes need --sync=relaxed")
		}
		return nil
	case settings.SyncRelaxed:
	default:
		return fmt.Errorf("--sync must be strict or relaxed, not %q", o.Sync)
	}
	switch others, _ := o.Others(); {
	case o.Datastore != "":
		return errors.New(only + ", not for one on Postgres or in memory")
	case o.Peers != "" || len(others) > 0 || o.Discovers():
		return errors.New(only + ", but --peers, --initial-cluster or a discovery flag makes this one a member of a cluster")
	case o.ForceNewCluster:
		return errors.New("--force-new-cluster needs --sync=strict for that one start")
	case o.SyncInterval != 0 && (o.SyncInterval < time.Second || o.SyncInterval > time.Hour):
		return fmt.Errorf("--sync-interval must be from 1s to 1h, not %v", o.SyncInterval)
	}
	return nil
}
