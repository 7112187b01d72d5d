package pki

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// checkInterval is how often a keeper looks at its files and the clock. A clock that has just been set may need a renewal at once.
const checkInterval = 5 * time.Second

// KeeperOptions configures a Keeper.
type KeeperOptions struct {
	Dir  string
	Self Self
	// SetUpDir is the --dir of the commands in plans, or "".
	SetUpDir string
	// Hosts are the names and addresses at which clients reach the server.
	Hosts []string
	// Witness is set if two machines make a pair.
	Witness bool
	// Backup is the destination of the server's backups, or nil.
	Backup destination.Target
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
	refusals logging.RateLimit
	stop     func()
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
	if o := *cmp.Or(k.files.objection.Load(), new(error)); o != nil { // it is no Failure, which would prevent a rotation
		found = append(found, condition.Condition{Name: condition.CertificateUnusable, Text: o.Error()})
	}
	found = append(found, k.checkBackup(r)...)
	if r.Rotating() {
		found = append(found, condition.Condition{
			Name: condition.RotationUnfinished, Text: "a CA rotation has begun, and the old CA is still trusted",
			Plan: k.finishRotation(),
		})
	}
	if leaving := r.Leaving(); len(leaving) > 0 {
		found = append(found, condition.Condition{
			Name: condition.EvictionUnfinished, Text: "the eviction of " + trust.Names(leaving) + " has not finished, so that key is still trusted",
		})
	}
	if text, first := k.endingClients(r); text != "" {
		found = append(found, condition.Condition{Name: condition.ClientExpiring, Text: text, Plan: k.renewOrRevoke(first)})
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
		c.Plan = recoverFiles(k.o.Dir, unreadable)
	case k.known.Load().Machines[k.keyID].Address != k.o.Self.Address:
		c.Text = "the cluster knows this machine by a different address than the one in its settings: " + k.known.Load().Machines[k.keyID].ForMachines()
	case errors.Is(unsaved, trust.ErrNoKey):
		c.Text = unsaved.Error() + ", so it cannot renew its certificate"
	case unsaved != nil:
		c.Text = "the certificates and the list of machines cannot be kept up to date: " + unsaved.Error()
		c.Plan = k.makeWritable(unsaved)
	case errors.Is(unmerged, trust.ErrForeign):
		c.Text = "the store was set up with a different CA than the one in " + k.o.Dir + ", so certificates cannot be issued or revoked, and members cannot be changed"
	case unmerged != nil:
		c.Text = "the log's record of certificates cannot be used: " + unmerged.Error()
	}
	return c, c.Text != ""
}

// Log is the store's log, as far as a Keeper needs it.
type Log interface {
	// Latest returns the log's record as this server has applied it, and the names of the members at that point. It does not wait.
	Latest() (record string, members []string)
	// Current returns the record with every committed change.
	Current(context.Context) (string, error)
	// Swap replaces the record, unless it differs from old.
	Swap(ctx context.Context, old, next string) (bool, error)
	HasLeader() bool
	// Removing reports whether Raft still counts a member that the log no longer has. That removal may need the member's vote.
	Removing() bool
	// Reaches reports whether the member of that name is connected.
	Reaches(name string) bool
}

// Changed tells the keeper that the log's record or the members have changed. It does not block.
func (k *Keeper) Changed() { wait.Nudge(k.changed) }

// retryPause is the pause after a write to the log has failed.
const retryPause = time.Second

// Follow keeps the server's copy and the log's in line, until ctx ends or this machine is evicted.
func (k *Keeper) Follow(ctx context.Context, log Log) error {
	k.log.Store(&log)
	defer k.log.Store(nil)
	for {
		var retry <-chan time.Time
		if done := k.reconcile(ctx, log); !done {
			retry = time.After(retryPause)
		}
		if k.MachineList().Evicted {
			return ErrEvicted
		}
		select {
		case <-ctx.Done():
			return nil
		case <-k.changed:
		case <-retry:
		}
	}
}

// reconcile reports whether nothing is left to do.
func (k *Keeper) reconcile(ctx context.Context, log Log) bool {
	text, members := log.Latest()
	logged, r, err := k.takeIn(text)
	if k.unmerged.Store(&err); err != nil {
		return true // only a change can help
	}
	if !r.Trusts(k.keyID) {
		return false // Follow waits until the disk has the eviction
	}
	removing := log.Removing()
	// A leaving machine stays trusted until neither the log nor Raft has its member, because the removal may need its vote. Only the
	// log's own copy is in step with the log's members.
	if logged != nil && !removing {
		for _, m := range logged.List() {
			if m.State == trust.Leaving && !slices.Contains(members, m.Name) {
				r.Advance(m.ID(), trust.Evicted)
			}
		}
	}
	k.saving.Lock()
	ca := k.files.ca
	k.saving.Unlock()
	if ca != nil {
		if err := r.Share(ca); err != nil {
			return false
		}
	}
	next := r.Encode()
	if next == text {
		return !removing // Raft does not report the end
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	swapped, _ := log.Swap(ctx, text, next) // the store reports why it cannot write
	return swapped
}

// takeIn learns the log's copy. It returns that copy, and a new one with all that the server knows.
func (k *Keeper) takeIn(text string) (logged, all *trust.Record, err error) {
	if logged, err = trust.Decode(text); err != nil {
		return nil, nil, err
	}
	if err = k.learnFrom(logged, &text); err != nil {
		return nil, nil, err
	}
	if logged == nil {
		return nil, k.known.Load().Clone(), nil
	}
	all, err = logged.Merge(k.known.Load())
	return logged, all, err
}

var errNoStore = unavailable{errors.New("the server has no data yet, or is starting")}

// read implements ledger.
func (k *Keeper) read(ctx context.Context) (string, *trust.Record, error) {
	log := k.log.Load()
	switch {
	case log == nil:
		return "", nil, errNoStore
	case !(*log).HasLeader():
		return "", nil, unavailable{errors.New("the server has no leader: keelson status says why")}
	}
	text, err := (*log).Current(ctx)
	if err != nil {
		return "", nil, unavailable{fmt.Errorf("the server cannot read its store: %w", err)}
	}
	_, r, err := k.takeIn(text)
	k.Changed() // Follow may have taken in a later text meanwhile
	return text, r, err
}

// swap implements ledger.
func (k *Keeper) swap(ctx context.Context, old, next string) (bool, error) {
	log := k.log.Load()
	if log == nil {
		return false, errNoStore
	}
	r, err := trust.Decode(next)
	if err == nil {
		_, err = k.known.Load().Merge(r)
	}
	if err != nil || r == nil {
		return false, errors.Join(errors.New("the new record is refused"), err)
	}
	swapped, err := (*log).Swap(ctx, old, next)
	if err != nil {
		return false, fmt.Errorf("the store has not confirmed the change, which may still take effect: %w", err)
	}
	if swapped {
		err = k.learn(r)
	}
	return swapped, err
}

// exchangeInterval is shorter than the time for which a first machine listens before it founds a cluster, or serves alone.
const exchangeInterval = 2 * time.Second

// keepExchanging exchanges copies of the record with each machine that the log does not reach. A machine with an old record would otherwise
// refuse the new members, and so never get the log that names them. A call that hangs delays no later one, so a machine that comes back is
// called within exchangeInterval.
func (k *Keeper) keepExchanging(ctx context.Context) {
	var calls sync.WaitGroup
	defer calls.Wait()
	for k.o.Self.PeerURL != "" && wait.Sleep(ctx, exchangeInterval) {
		r, log := k.known.Load(), k.log.Load()
		for _, m := range r.List() {
			to := contactOf(m)
			led := log != nil && (*log).HasLeader()
			reached := led && (*log).Reaches(m.Name)
			if k.absences.watch(to.KeyID); reached || !led { // a server without a leader may be the one that is cut off
				k.absences.reset(to.KeyID)
			}
			if to.KeyID == k.keyID || !r.Trusts(k.keyID) || reached {
				continue
			}
			calls.Go(func() { k.exchange(ctx, to) })
		}
	}
}

// exchange drops its errors. The status reports the machines that are silent.
func (k *Keeper) exchange(ctx context.Context, to trust.Contact) {
	ctx, cancel := context.WithTimeout(ctx, 2*connectTimeout)
	defer cancel()
	call := func(e exchangeRequest) (*response, error) {
		if introduction := k.known.Load().Introduce(k.keyID); len(introduction) > 0 {
			return k.call(ctx, to, request{Introduction: introduction}, request{Exchange: &e})
		}
		return k.call(ctx, to, request{Exchange: &e})
	}
	resp, err := call(exchangeRequest{Fingerprint: trust.Fingerprint([]byte(k.known.Load().Encode()))})
	if err == nil {
		k.absences.reset(to.KeyID)
	}
	if errors.Is(err, ErrEvicted) {
		r := k.known.Load().Clone()
		r.Advance(k.keyID, trust.Evicted)
		_ = k.learn(r)
	}
	if err != nil || resp.Record == "" {
		return
	}
	other, err := trust.Decode(resp.Record)
	if err == nil {
		err = k.learn(other)
	}
	if err != nil {
		return
	}
	if own := k.known.Load().Encode(); own != resp.Record {
		_, _ = call(exchangeRequest{Record: own})
	}
}

// LostAfter is how long a machine must have been silent until a newcomer may replace it unasked. It is longer than a usual reboot.
const LostAfter = 5 * time.Minute

// absences knows since when each machine has been silent, by its KeyID. It errs towards a short time. It is safe for concurrent use.
type absences struct{ since sync.Map }

// watch starts the count for a machine, unless it runs already.
func (a *absences) watch(id string) { a.since.LoadOrStore(id, time.Now()) }

// reset starts the count again.
func (a *absences) reset(id string) { a.since.Store(id, time.Now()) }

func (a *absences) lost(id string) bool {
	since, watched := a.since.Load(id)
	return watched && time.Since(since.(time.Time)) >= LostAfter
}
