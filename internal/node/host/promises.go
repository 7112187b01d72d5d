package host

import (
	"context"
	"os"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/node/host/catalog"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/internal/service/health"
	"github.com/keelson-io/keelson/internal/storage/datadir"
)

// This file implements rule HO20.

// parallelProofs is how many stores gather their evidence at a time. They mostly wait for the backup's destination.
const parallelProofs = 32

// Prove implements admin.Host.
func (h *Host) Prove(ctx context.Context, within time.Duration) map[string]condition.Answer {
	deadline := time.Now().Add(within)
	var mu sync.Mutex
	all := map[string]condition.Answer{}
	var g errgroup.Group
	g.SetLimit(parallelProofs)
	var own condition.Evidence
	g.Go(func() error {
		own = h.own.checks.Ask(ctx, condition.Question{Effort: condition.Full, Within: within})[condition.Restart]
		return nil
	})
	for name, e := range h.Listing().Stores {
		if e.State == catalog.Deleted || e.State == catalog.Creating {
			continue
		}
		g.Go(func() error {
			answer := h.proveStore(ctx, e, condition.Question{Effort: condition.Full, Within: time.Until(deadline)})
			mu.Lock()
			defer mu.Unlock()
			all[name] = answer
			return nil
		})
	}
	_ = g.Wait() // has no error
	for _, answer := range all {
		answer[condition.Restart] = condition.Weigh(answer[condition.Restart], own)
	}
	return all
}

func (h *Host) proveStore(ctx context.Context, e *catalog.Store, q condition.Question) condition.Answer {
	if q.Within <= 0 {
		return condition.Unanswered("its turn has not come in time: --command-timeout allows more")
	}
	deadline := time.Now().Add(q.Within)
	h.mu.Lock()
	t := h.tenants[e.Name]
	loaded := t != nil && !t.stopping
	h.mu.Unlock()
	answer := condition.Unanswered("the store could not be loaded in time")
	if !loaded || !e.Serves() {
		if answer = h.proveIdle(ctx, e, q); answer.Well() || !e.Serves() {
			return answer
		}
	}
	loading, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	t, leave, err := h.visit(loading, e.Name)
	if err != nil {
		return answer // a failed load is a finding
	}
	defer leave()
	q.Within = time.Until(deadline)
	return t.hosted.Conditions().Ask(ctx, q).Despite(nil)
}

// proveIdle looks at a store without loading it.
func (h *Host) proveIdle(ctx context.Context, e *catalog.Store, q condition.Question) condition.Answer {
	idle := condition.Evidence{State: condition.NotShown, Text: "the store is not loaded"}
	answer := condition.Answer{
		condition.Serves: idle, condition.Restart: idle, condition.Failover: idle,
		condition.Restore: {State: condition.NotSetUp, Text: "it has no backup"},
	}
	if h.database == nil {
		answer[condition.Failover] = condition.Evidence{State: condition.NotSetUp, Text: "it has one voting member"}
		dir := h.hosting.Flags(process.Tenant{Location: e.Location}).DataDir
		if info, err := os.Stat(datadir.Database.In(dir)); err != nil || info.Size() == 0 {
			answer[condition.Restart] = condition.Evidence{State: condition.NotKnown, Text: "its database is missing or empty"}
		}
	}
	if h.settings.backup.enabled {
		ctx, cancel := context.WithTimeout(ctx, q.Within)
		defer cancel()
		answer[condition.Restore] = h.proveIdleBackup(ctx, e)
	}
	return answer
}

// proveIdleBackup returns when ctx ends, even if the destination hangs. It breaks no promise, because only a loaded store has the remedy.
func (h *Host) proveIdleBackup(ctx context.Context, e *catalog.Store) condition.Evidence {
	result := make(chan condition.Evidence, 1)
	go func() {
		result <- h.hosting.AuditBackup(ctx, process.Tenant{Name: e.Name, ID: e.ID, Location: e.Location})
	}()
	select {
	case found := <-result:
		if found.State == condition.Broken {
			return condition.Evidence{State: condition.NotKnown, Text: found.Against[0].Text}
		}
		return found
	case <-ctx.Done():
		return condition.Evidence{State: condition.NotKnown, Text: "the backup's destination has not answered in time"}
	}
}

// promisesForCustomer takes the host's affairs out of the promises (HO19), and counts the conditions that the host has added.
func promisesForCustomer(o *usagepb.OverviewResponse) {
	if len(o.Promises) == 0 {
		return
	}
	answer := condition.Answer{}
	for _, m := range o.Promises {
		e := health.EvidenceOf(m)
		if e.Text = ""; e.State == condition.NotKnown {
			e.Text = "only the provider sees why"
		}
		answer[condition.Promise(m.Name)] = e
	}
	var holding []condition.Condition
	for _, m := range o.Conditions {
		holding = append(holding, condition.Condition{Name: condition.Name(m.Name)})
	}
	o.Promises = health.PromiseMessages(answer.Despite(holding))
}
