package process

import (
	"context"
	"io/fs"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/selfcheck"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// This file tests whether a spare could do a leader's work. A member's checks belong to its store, and a spare has none.

const spareInterval = 30 * time.Second

// watchSpare checks the server for as long as it is a spare, until stop is called.
func (p *Process) watchSpare(ctx context.Context, settings *settingsProof, backupSet *backups.Set) (stop func()) {
	if p.given.Peers == "" {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	var stops []func()
	prove := func(promise condition.Promise, subject string, proof condition.Proof) {
		stops = append(stops, p.conditions.Prove(ctx, promise, subject, func(ctx context.Context, effort condition.Effort) condition.Evidence {
			if !p.waiting.IsSpare() {
				return condition.Evidence{}
			}
			return proof(ctx, effort)
		}))
	}
	prove(condition.Restart, "the settings", settings.prove)
	prove(condition.Restart, "the machine", func(context.Context, condition.Effort) condition.Evidence { return p.proveRoom(settings) })
	prove(condition.Restore, "the backup", backupSet.SpareProof())
	var running sync.WaitGroup
	running.Go(func() {
		for wait.Sleep(ctx, spareInterval) {
			if p.waiting.IsSpare() {
				p.observer.AskSpare(ctx, condition.Question{Effort: condition.Light, Within: spareInterval})
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
		for _, stop := range stops {
			stop()
		}
	}
}

// proveRoom tests what a spare does not use yet: its client port, and the disk for its data.
func (p *Process) proveRoom(settings *settingsProof) condition.Evidence {
	const fails = "this spare could not become a member: "
	o := &p.given
	if o.Machine.Network != nil { // the simulator's ports and disks are not the machine's
		return condition.KeptUnless()
	}
	if err := checkAddresses(nil, o.ListenClientURLs); err != nil {
		return selfcheck.RestartUnsafe(fails+err.Error(), settings.repair(err, nil))
	}
	for _, dir := range []string{config.AbsoluteIfSet(o.DataDir), config.AbsoluteIfSet(o.WALDir)} {
		if dir == "" {
			continue
		}
		there := mounts.NearestExisting(dir)
		if err := unix.Access(there, unix.W_OK|unix.X_OK); err != nil {
			return condition.KeptUnless(store.Obstacle(&fs.PathError{Op: "write to", Path: there, Err: err}, []string{dir})...)
		}
		if mounts.SpaceOf(there).Low() {
			return condition.KeptUnless(condition.Condition{
				Name: condition.DiskLow, Text: "the disk of " + dir + " has little room for the data that this spare would get", Plan: remedy.Do(remedy.FreeSpace(dir)),
			})
		}
	}
	return condition.KeptUnless()
}
