package pki

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// Admin makes the calls of the commands. It writes nothing into its directory.
type Admin struct {
	*Dir
	// through is the machine that has answered the last read.
	through trust.Contact
}

// adminPatience is how long a command waits for machines that answer, but have no leader or are starting.
const adminPatience = 5 * time.Second

// KeyID returns the ID of this machine.
func (a *Admin) KeyID() string { return a.keyID }

// Record returns the newest record that the Admin has seen. The caller must not change it.
func (a *Admin) Record() *trust.Record { return a.record }

// Signer returns the newest CA of a record, with its key.
func (a *Admin) Signer(r *trust.Record) (*trust.Signer, error) { return r.Unseal(a.keyID, a.seal) }

// Read returns the log's record. The caller may change it.
func (a *Admin) Read(ctx context.Context) (*trust.Record, error) {
	_, r, err := a.read(ctx)
	return r, err
}

// Change edits the log's record. It calls edit again if another change came first.
func (a *Admin) Change(ctx context.Context, edit func(*trust.Record) error) error {
	r, err := change(ctx, a, edit)
	if err != nil {
		return err
	}
	return a.remember(r)
}

func (a *Admin) remember(r *trust.Record) error {
	merged, err := a.record.Merge(r)
	if err == nil {
		a.record = merged
	}
	return err
}

// read implements ledger. It asks this machine's own server first.
func (a *Admin) read(ctx context.Context) (string, *trust.Record, error) {
	if a.Evicted() {
		return "", nil, ErrEvicted
	}
	all := slices.DeleteFunc(a.record.List(), func(m trust.Machine) bool { return m.ID() == a.keyID })
	all = slices.Insert(all, 0, a.record.Machines[a.keyID])
	for began := time.Now(); ; {
		var failures []error
		for _, m := range all {
			resp, err := a.call(ctx, contactOf(m), request{Read: true})
			if isUnavailable(err) || errors.Is(err, errNoAnswer) {
				failures = append(failures, fmt.Errorf("  %s at %w", m.Name, err))
				continue
			}
			if err != nil {
				return "", nil, err
			}
			r, err := trust.Decode(resp.Record + "\n")
			if err != nil {
				return "", nil, err
			}
			a.through = contactOf(m)
			return resp.Logged, r, a.remember(r)
		}
		if !slices.ContainsFunc(failures, mayPass) || time.Since(began) > adminPatience || !wait.Sleep(ctx, retryPause) {
			return "", nil, fmt.Errorf("the command needs a running server that has a leader. Start the servers, or see keelson status:\n%w", errors.Join(failures...))
		}
	}
}

// swap implements ledger.
func (a *Admin) swap(ctx context.Context, old, next string) (bool, error) {
	resp, err := a.call(ctx, a.through, request{Swap: &swapRequest{Old: old, New: next}})
	switch {
	case isUnavailable(err):
		return false, nil // the next read finds another server
	case errors.Is(err, errNoAnswer):
		return false, fmt.Errorf("%w. The change may have taken effect: see keelson cert list", err)
	case err != nil:
		return false, err
	}
	return resp.Swapped, nil
}

// Answer is what one machine has said.
type Answer struct {
	trust.Machine
	Report
	// Err is set if the machine has not answered.
	Err error
}

// Survey gives the record to all listed machines, and returns their answers. A machine that answers without a Failure uses that record.
func (a *Admin) Survey(ctx context.Context) []Answer {
	all, text := a.record.List(), a.record.Encode()
	answers := make([]Answer, len(all))
	var asking sync.WaitGroup
	for i, m := range all {
		asking.Go(func() {
			resp, err := a.call(ctx, contactOf(m), request{Exchange: &exchangeRequest{Record: text, Report: true}})
			if answers[i] = (Answer{Machine: m, Err: err}); err == nil && resp.Report != nil {
				answers[i].Report = *resp.Report
			}
		})
	}
	asking.Wait()
	return answers
}
