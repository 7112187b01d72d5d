package server

import (
	"context"
	"crypto/tls"
	"io/fs"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/store"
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
	prove(condition.Restart, "the machine", func(context.Context, condition.Effort) condition.Evidence { return p.proveRoom() })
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
func (p *Process) proveRoom() condition.Evidence {
	const fails = "this spare could not become a member: "
	o := &p.given
	if o.Machine.Network != nil { // the simulator's ports and disks are not the machine's
		return condition.KeptUnless()
	}
	if err := checkAddresses(nil, o.ListenClientURLs); err != nil {
		return selfcheck.RestartUnsafe(fails+err.Error(), startFails(o, err).Plan)
	}
	for _, dir := range []string{config.AbsoluteIfSet(o.DataDir), config.AbsoluteIfSet(o.WALDir)} {
		if dir == "" {
			continue
		}
		there := disk.NearestExisting(dir)
		if err := unix.Access(there, unix.W_OK|unix.X_OK); err != nil {
			return condition.KeptUnless(store.Obstacle(&fs.PathError{Op: "write to", Path: there, Err: err}, []string{dir})...)
		}
		if disk.SpaceOf(there).Low() {
			return condition.KeptUnless(condition.Condition{
				Name: condition.DiskLow, Text: "the disk of " + dir + " has little room for the data that this spare would get", Plan: remedy.Do(remedy.FreeSpace(dir)),
			})
		}
	}
	return condition.KeptUnless()
}

// Histories returns the picture of servers with peers, which it asks with the peer certificates of o. It is for a command, and changes no file.
func Histories(ctx context.Context, o *config.Options, peers selfmanage.Peers) *picture.Picture {
	return picture.LookAtHistories(ctx, o.Machine, peers, func() selfmanage.Survey { return askPeers(ctx, o, peers) })
}

// askPeers returns only silent servers if the certificates are unusable.
func askPeers(ctx context.Context, o *config.Options, peers selfmanage.Peers) selfmanage.Survey {
	dialing := peer.Dialing{Machine: o.Machine}
	if o.PeerTLS.SelfSigns() { // such members verify nothing, and loading would create their certificate
		dialing.TLS = func() *tls.Config { return &tls.Config{InsecureSkipVerify: true} }
		return cluster.Survey(ctx, dialing, peers)
	}
	network := front.Network{Flags: o, Logger: slog.New(slog.DiscardHandler)}
	if o.PKIDir != "" {
		network.PeerName = trust.MemberName
	}
	files, err := network.LoadPeerTLS()
	if err != nil {
		silent := make(selfmanage.Survey, len(peers))
		for i, p := range peers {
			silent[i] = selfmanage.Answer{Peer: p, Err: err}
		}
		return silent
	}
	dialing.TLS = files.Client.Config
	return cluster.Survey(ctx, dialing, peers)
}
