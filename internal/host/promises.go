package host

import (
	"context"
	"os"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
)

// A question for the promises loads no healthy store, because a thousand loads would disturb the host. The host looks at an idle store's
// files and backup from outside, and loads the store only if one of them is amiss.

// parallelProofs is how many stores gather their evidence at a time. They mostly wait for the backup's destination.
const parallelProofs = 32

// Prove implements admin.Host.
func (h *Host) Prove(ctx context.Context, within time.Duration) map[string]condition.Answer {
	deadline := time.Now().Add(within)
	if h.database == nil {
		_ = h.readCatalog(ctx) // a failure is a condition
	}
	var mu sync.Mutex
	all := map[string]condition.Answer{}
	var g errgroup.Group
	g.SetLimit(parallelProofs)
	var own condition.Answer
	g.Go(func() error {
		own = h.own.checks.Ask(ctx, condition.Question{Effort: condition.Full, Within: within})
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
		for _, p := range condition.Promises {
			answer[p] = condition.Weigh(answer[p], own[p])
		}
	}
	return all
}

// proveCatalog compares the catalog with its backup now, and uploads what that lacks. The stores have the rest of the evidence.
func (h *Host) proveCatalog(ctx context.Context, effort condition.Effort) condition.Evidence {
	if effort == condition.Full && h.saver != nil {
		if err := h.saver.save(ctx, h.Listing()); err != nil {
			return condition.Evidence{State: condition.NotKnown, Text: "the backup of the catalog cannot be checked: " + audit.Cause(err)}
		}
	}
	return condition.Evidence{}
}

func (h *Host) proveStore(ctx context.Context, e *catalog.Entry, q condition.Question) condition.Answer {
	if q.Within <= 0 {
		return condition.Unanswered("the host has not reached this store in time: raise --command-timeout")
	}
	deadline := time.Now().Add(q.Within)
	h.mu.Lock()
	t := h.tenants[e.Name]
	loaded := t != nil && !t.stopping
	h.mu.Unlock()
	answer := condition.Unanswered("the store could not be loaded in time")
	if !e.Serves() {
		return h.proveIdle(ctx, e, q)
	}
	if !loaded {
		if answer = h.proveIdle(ctx, e, q); answer.Well() {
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
func (h *Host) proveIdle(ctx context.Context, e *catalog.Entry, q condition.Question) condition.Answer {
	idle := condition.Evidence{State: condition.NotShown, Text: "the store is not loaded"}
	answer := condition.Answer{
		condition.Serves: idle, condition.Restart: idle, condition.Failover: idle,
		condition.Restore: {State: condition.NotSetUp, Text: "it has no backup"},
	}
	if h.database == nil {
		answer[condition.Failover] = condition.Evidence{State: condition.NotSetUp, Text: "it has one voting member"}
		if !h.filesUntouched(e.Location) {
			answer[condition.Restart] = condition.Evidence{State: condition.NotKnown, Text: "its files are missing, or have changed since it last ran"}
		}
	}
	if h.settings.backup.enabled {
		ctx, cancel := context.WithTimeout(ctx, q.Within)
		defer cancel()
		answer[condition.Restore] = h.proveIdleBackup(ctx, e)
	}
	return answer
}

// filesUntouched reports whether a store's files look as its last stop has left them: the Raft log is written last, just after the
// marker. A copy, a write and a new owner all change a file's ctime. A wrong "no" only costs a load. The function opens no file,
// because that would drop the locks of a load that begins meanwhile.
func (h *Host) filesUntouched(location string) bool {
	const closeTime, stopTime = 200 * time.Millisecond, time.Second
	dir := h.hosting.DataDir(server.Tenant{Location: location})
	c, err := datadir.Dirs{DataDir: dir}.Inspect()
	if err != nil || !c.Has(datadir.RaftLog) || datadir.MayChange(datadir.Database.In(dir)) != nil {
		return false
	}
	var stopped time.Time
	entries, _ := os.ReadDir(c.RaftPath) // an error leaves none
	for _, e := range entries {
		if file, err := e.Info(); err == nil && file.ModTime().After(stopped) {
			stopped = file.ModTime()
		}
	}
	if marker, err := os.Stat(h.backedUp.file(location)); err == nil && stopped.Sub(marker.ModTime()).Abs() > stopTime {
		return false
	}
	var database unix.Stat_t
	return unix.Stat(datadir.Database.In(dir), &database) == nil && time.Unix(database.Ctim.Unix()).Sub(stopped) < closeTime
}

// proveIdleBackup returns when ctx ends, even if the destination hangs. It breaks no promise, because only a loaded store has the remedy.
func (h *Host) proveIdleBackup(ctx context.Context, e *catalog.Entry) condition.Evidence {
	result := make(chan condition.Evidence, 1)
	go func() {
		var reached int64
		if h.settings.backup.continuous != 0 {
			reached = h.backedUp.revision(e.Location)
		}
		result <- h.hosting.AuditBackup(ctx, server.Tenant{Name: e.Name, ID: e.ID, Location: e.Location}, reached)
	}()
	select {
	case found := <-result:
		if found.State == condition.Broken {
			return condition.Evidence{State: condition.NotKnown, Text: found.Against[0].Text}
		}
		return found
	case <-ctx.Done():
		return condition.Evidence{State: condition.NotKnown, Text: "the backup's destination has not responded in time"}
	}
}

// promisesForCustomer counts the conditions that the host has added. The answer to a passive question has no details.
func promisesForCustomer(o *usagepb.OverviewResponse) {
	if len(o.Promises) == 0 {
		return
	}
	answer := condition.Answer{}
	for _, m := range o.Promises {
		e := health.EvidenceOf(m)
		if e.State == condition.NotShown {
			e.Text = "only the provider can test it"
		}
		answer[condition.Promise(m.Name)] = e
	}
	o.Promises = health.PromiseMessages(answer.Despite(health.Join(o)))
}
