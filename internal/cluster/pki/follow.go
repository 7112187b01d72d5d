package pki

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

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
	watching, stop := context.WithCancel(ctx)
	defer stop()
	go k.watchKey(watching)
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

// keyInterval is the time between two looks of watchKey.
const keyInterval = 2 * time.Second

// watchKey runs the checks when this machine's key is gone, or back. Without that key, keelson status cannot ask for them.
func (k *Keeper) watchKey(ctx context.Context) {
	for had := true; wait.Sleep(ctx, keyInterval); {
		if has := exists(filepath.Join(k.o.Dir, trust.KeyFile)); has != had {
			had = has
			bounded, cancel := context.WithTimeout(ctx, keyInterval)
			k.o.Conditions.Refresh(bounded)
			cancel()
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
