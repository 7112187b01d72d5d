package pki

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// checkInterval is how often a keeper looks at its files and the clock. A clock that has just been set may need a renewal at once.
const checkInterval = 5 * time.Second

// KeeperOptions configures a Keeper.
type KeeperOptions struct {
	Dir  string
	Self Self
	// Installation completes the commands of the plans.
	Installation Installation
	// Hosts are the names and addresses at which clients reach the server.
	Hosts []string
	// Witness is set if two machines make a pair.
	Witness bool
	// Backup is the destination of the server's backups, or nil.
	Backup backup.Target
	// Settings returns what a newcomer takes over from this server.
	Settings func() ([]byte, error)
	// Describe answers a Question. Optional.
	Describe   func(context.Context, Question) Description
	Machine    machine.Machine
	Logger     *slog.Logger
	Conditions *condition.List
}

// Keeper looks after the directory of a running server. It is safe for concurrent use.
type Keeper struct {
	*identity
	o KeeperOptions

	// mu guards the connections, and orders the changes of known. So no connection escapes a revocation.
	mu      sync.Mutex
	known   atomic.Pointer[trust.Record] // all that the server has heard. It has no invitations
	logged  string                       // the last text of the log that known has taken in
	callers callers

	// saving guards files and stored.
	saving wait.Mutex
	files  writer
	stored *trust.Record
	// machines comes from stored, and not from known. A list that a crash can undo could let this server found a second cluster.
	machines atomic.Pointer[selfmanage.MachineList]
	// unsaved and unmerged say why the directory or the log lags. Each holds nil if it does not.
	unsaved, unmerged atomic.Pointer[error]

	log     atomic.Pointer[Log] // nil unless Follow runs
	changed chan struct{}       // wakes Follow

	backup   backupState
	absences absences
	arrivals arrivals
	// unreached has the KeyID of each machine to which the last exchange could not connect.
	unreached sync.Map
	refusals  reminder.Limit
	stop      func()
}

// OpenKeeper reads the directory, and renews what is outdated. The caller must call Close.
func OpenKeeper(o KeeperOptions) (*Keeper, error) {
	d, err := Open(o.Dir, o.Machine)
	if err != nil {
		return nil, err
	}
	if own := d.Self(); own.Name != o.Self.Name {
		return nil, fmt.Errorf("%s belongs to the machine %s, but the server's name is %s: set that name again. If the settings are a copy of "+
			"another machine's, also put %s back into the advertised URLs", o.Dir, own.Name, o.Self.Name, own.ClientHost())
	}
	r := d.record.Clone()
	if err := r.Move(d.keyID, o.Self.Address); err != nil {
		return nil, fmt.Errorf("the settings cannot be used: %w", err)
	}
	k := &Keeper{identity: d.identity, o: o, stored: d.record, changed: make(chan struct{}, 1)}
	k.files = writer{identity: d.identity, dir: o.Dir, hosts: o.Hosts, signed: func(file string, cert *x509.Certificate) {
		o.Logger.Info("the server has renewed its certificate", "file", file, "expires", cert.NotAfter, "ca", cert.Issuer.CommonName)
	}}
	k.backup.changed, k.backup.heard = make(chan struct{}, 1), make(chan struct{})
	k.known.Store(r)
	k.machines.Store(new(d.record.MachineList(d.keyID)))
	// A full disk must not keep the server down. If the old files are unusable too, loading them fails.
	if err := k.save(); err != nil && k.stored != r && d.Self() != o.Self {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	unwatch := o.Conditions.Watch(ctx, k.check)
	running.Go(func() {
		for wait.Sleep(ctx, checkInterval) {
			_ = k.save() // check reports the failure
		}
	})
	running.Go(func() { k.keepExchanging(ctx) })
	if o.Backup != nil {
		running.Go(func() { k.keepBackup(ctx) })
	}
	k.stop = func() {
		cancel()
		running.Wait()
		unwatch()
	}
	return k, nil
}

// Close stops the keeper. Follow must have returned.
func (k *Keeper) Close() { k.stop() }

// MachineList returns the list of machines that is on the disk.
func (k *Keeper) MachineList() selfmanage.MachineList { return *k.machines.Load() }

// learn merges a copy into the server's own, and saves the result. It returns only the error of the merge.
func (k *Keeper) learn(other *trust.Record) error { return k.learnFrom(other, nil) }

// learnFrom is learn for a copy whose text in the log is known.
func (k *Keeper) learnFrom(other *trust.Record, logged *string) error {
	k.mu.Lock()
	old := k.known.Load()
	merged, err := old.Merge(other)
	if err != nil {
		k.mu.Unlock()
		return err
	}
	var refused []func()
	if merged.Encode() != old.Encode() {
		k.known.Store(merged)
		refused = k.callers.refusedBy(merged, k.o.Logger)
		wait.Nudge(k.changed)
		wait.Nudge(k.backup.changed)
	}
	if logged != nil {
		k.logged = *logged
	}
	k.mu.Unlock()
	for _, hangUp := range refused {
		hangUp()
	}
	_ = k.save() // check reports the failure
	return nil
}

// save brings the directory in line with all that the server knows.
func (k *Keeper) save() error {
	k.saving.Lock()
	defer k.saving.Unlock()
	k.mu.Lock()
	r, logged := k.known.Load(), k.logged
	k.mu.Unlock()
	err := k.files.writeRecord(r)
	if err == nil {
		k.logChanges(k.stored, r)
		k.stored = r
		err = k.files.writeDerived(r)
		list := r.MachineList(k.keyID)
		list.Logged = logged
		k.machines.Store(&list)
	}
	if old := k.unsaved.Swap(&err); err != nil && (old == nil || *old == nil) {
		k.o.Logger.Warn("the directory of the certificates cannot be kept up to date", "error", err)
	}
	return err
}

func (k *Keeper) logChanges(old, r *trust.Record) {
	if old == r {
		return
	}
	for id, m := range r.Machines {
		switch was, known := old.Machines[id]; {
		case m.State == trust.Evicted && was.State != trust.Evicted:
			k.o.Logger.Info("a machine was evicted", "name", m.Name, "key", id)
		case !known:
			k.o.Logger.Info("a machine has joined", "name", m.Name, "key", id, "address", m.ForMachines())
		}
	}
	if trusted := r.TrustedCAs(); r.NewestCA() != old.NewestCA() || r.Rotating() != old.Rotating() {
		k.o.Logger.Info("the trusted CAs have changed", "cas", trusted)
	}
}

// check is a condition.Check.
func (k *Keeper) check(context.Context) (found []condition.Condition) {
	if c, failing := k.Failure(); failing {
		found = append(found, c)
	}
	r := k.known.Load()
	if o := k.files.objection.Load(); o != nil { // it is no Failure, which would prevent a rotation
		found = append(found, condition.Condition{Name: condition.CertificateUnusable, Text: o.Error(), Plan: k.liftObjection(r, o)})
	}
	found = append(found, k.checkBackup(r)...)
	if r.Rotating() {
		found = append(found, condition.Condition{
			Name: condition.RotationUnfinished, Text: "a CA rotation has begun, and the old CA is still trusted",
			Plan: k.finishRotation(r),
		})
	}
	if leaving := r.Leaving(); len(leaving) > 0 {
		found = append(found, condition.Condition{
			Name: condition.EvictionUnfinished, Text: "the eviction of " + trust.Names(leaving) + " has not finished, so that key is still trusted",
			Plan: k.finishEviction(r),
		})
	}
	if text, names := k.endingClients(r); text != "" {
		found = append(found, condition.Condition{
			Name: condition.ClientExpiring, Text: text,
			Plan: k.renewOrRevoke(names),
		})
	}
	return found
}

// Failure returns the condition of a directory that cannot be kept, or from which the server could not start again.
func (k *Keeper) Failure() (_ condition.Condition, failing bool) {
	c := condition.Condition{Name: condition.CertificateUnusable}
	_, unreadable := readIdentity(k.o.Dir, k.system)
	switch unsaved, unmerged := *k.unsaved.Load(), *cmp.Or(k.unmerged.Load(), new(error)); {
	case unreadable != nil:
		c.Text = "this machine's keys cannot be read, so the next start would fail: " + unreadable.Error()
		c.Plan = k.recoverKeys(unreadable)
	case k.known.Load().Machines[k.keyID].Address != k.o.Self.Address:
		c.Text = "the cluster knows this machine by a different address than the one in its settings: " + k.known.Load().Machines[k.keyID].ForMachines()
		c.Plan = remedy.Do(remedy.StopOther("any copy of this machine that runs at that address"), remedy.Restart())
	case errors.Is(unsaved, trust.ErrNoKey):
		c.Text = unsaved.Error() + ", so it cannot renew its certificate"
		c.Plan = k.obtainCA(k.known.Load())
	case unsaved != nil:
		c.Text = "the certificates and the list of machines cannot be kept up to date: " + unsaved.Error()
		c.Plan = k.makeWritable(unsaved)
	case errors.Is(unmerged, trust.ErrForeign):
		c.Text = "the store was set up with a different CA than the one in " + k.o.Dir + ", so certificates cannot be issued or revoked, and members cannot be changed"
		c.Plan = k.leaveForeignRecord()
	case unmerged != nil:
		c.Text = "the log's record of certificates cannot be used: " + unmerged.Error()
		c.Plan = remedy.Do(remedy.Upgrade(), remedy.Restart())
	}
	return c, c.Text != ""
}
