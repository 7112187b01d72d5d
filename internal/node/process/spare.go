package process

import (
	"context"
	"io/fs"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/picture"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// This file tests whether a spare could do a leader's work. A member's checks belong to its store, and a spare has none.

const (
	spareInterval = 30 * time.Second
	// spareAnswerTime leaves a part of lookTime for the call.
	spareAnswerTime = lookTime / 2
)

// watchSpare checks the server for as long as it is a spare, until stop is called.
func (p *Process) watchSpare(ctx context.Context, settings settingsProof) (stop func()) {
	if p.given.Peers == "" {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	var stops []func()
	prove := func(promise condition.Promise, subject string, proof condition.Proof) {
		stops = append(stops, p.conditions.Prove(ctx, promise, subject, func(ctx context.Context, effort condition.Effort) condition.Evidence {
			if !p.waiting.isSpare() {
				return condition.Evidence{}
			}
			return proof(ctx, effort)
		}))
	}
	settings.others = nil
	prove(condition.Restart, "the settings", settings.prove)
	prove(condition.Restart, "the machine", func(context.Context, condition.Effort) condition.Evidence { return p.proveRoom(&settings) })
	prove(condition.Restore, "the backup", p.backups.SpareProof())
	var running sync.WaitGroup
	running.Go(func() {
		for wait.Sleep(ctx, spareInterval) {
			if p.waiting.isSpare() {
				p.askSpare(ctx, condition.Question{Effort: condition.Light, Within: spareInterval})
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

// askSpare brings the conditions up to date. It returns nil unless the server has found no backup.
func (p *Process) askSpare(ctx context.Context, q condition.Question) *picture.NoBackup {
	bounded, cancel := context.WithTimeout(ctx, q.Within)
	defer cancel()
	var checks sync.WaitGroup
	defer checks.Wait()
	checks.Go(func() { p.conditions.Refresh(bounded) })
	if p.conditions.Ask(ctx, q)[condition.Restore].State != condition.NotSetUp {
		return nil
	}
	if place := p.given.BackupDestination(); place.IsSet() {
		return &picture.NoBackup{Place: place.Absolute().String()}
	}
	return new(picture.NoBackup)
}

// proveRoom tests what a spare does not use yet: its client port, and the disk for its data.
func (p *Process) proveRoom(settings *settingsProof) condition.Evidence {
	const fails = "this spare could not become a member: "
	o := &p.given
	if o.Machine.Network != nil { // the simulator's ports and disks are not the machine's
		return condition.KeptUnless()
	}
	if err := checkAddresses(nil, o.ListenClientURLs); err != nil {
		return restartUnsafe(fails+err.Error(), settings.repair(err, nil))
	}
	for _, dir := range []string{absoluteIfSet(o.DataDir), absoluteIfSet(o.WALDir)} {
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

// spareRoom measures the disk for the data. Only the picture knows how large the store is.
func (p *Process) spareRoom() *picture.Room {
	if p.given.Machine.Network != nil { // the simulator's disks are not the machine's
		return nil
	}
	dir := absoluteIfSet(p.given.DataDir)
	space := mounts.SpaceOf(mounts.NearestExisting(dir))
	return &picture.Room{Dir: dir, Free: space.Free, Total: space.Total}
}
