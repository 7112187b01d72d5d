package host

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// The code below has the plans for a store's customer, who has the store's commands, and must learn nothing about the host.

const theProvider = "the provider of this store"

// customersPlan is for a condition whose kind is ForCustomer. The store's own plan may name the host's flags and its backup.
func customersPlan(c condition.Condition) remedy.Plan {
	reclaim := remedy.Call("reclaim the space of old versions", "keelson", "reclaim")
	larger := remedy.If("you need a larger quota", remedy.Tell(theProvider))
	switch c.Name {
	case condition.NoSpace, condition.NearlyFull:
		return remedy.Do(reclaim).Losing(oldVersions).
			OrIf("the live keys fill the store", remedy.DeleteKeys("the largest prefixes"), reclaim).Losing("those keys").Or(larger)
	case condition.FullSoon:
		return remedy.Do(remedy.Call("find the client that writes the most", "keelson", "top", "--once"), remedy.Throttle("that client")).Or(larger)
	case condition.NoCompaction, condition.OldBytes:
		return remedy.Do(reclaim.Noting("The condition returns unless a client compacts the store more often")).Losing(oldVersions)
	case condition.FreeSpace:
		return remedy.Do(remedy.Call("defragment the database", "keelson", "reclaim")).Losing(oldVersions)
	case condition.DamagedValue:
		return damageForCustomer(c)
	}
	return c.Plan
}

// damageForCustomer keeps the ways that do without the damaged value. A way that repairs it may name the host's backup.
func damageForCustomer(c condition.Condition) remedy.Plan {
	own := slices.DeleteFunc(slices.Clone(c.Plan), func(way remedy.Way) bool {
		return slices.ContainsFunc(way.Steps, func(s remedy.Step) bool { return runs(s, "backup", "heal") || s.Action == remedy.ActionQuote })
	})
	_, command := c.Released()
	switch {
	case runs(remedy.Step{Words: command}, "reclaim"):
		own = remedy.If("you have no backup with that value", remedy.Call("discard the damaged version", command...)).
			Losing("the old versions of all keys, up to the revision that replaced the damaged one")
	case c.Reason != reason.NoSoundCopy, len(own) == 0:
		own = remedy.Do(remedy.Tell(theProvider + ", who may have an intact copy"))
	}
	heal := remedy.If("you have a backup or a snapshot of your own", remedy.Call("repair the value from it", "keelson", "backup", "heal", "--from=BACKUP"))
	return slices.Insert(own, 1, heal...)
}

// forCustomer returns an interceptor that takes the host's affairs out of a store's overview.
func (h *Host) forCustomer(store string) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if r, ok := req.(*usagepb.OverviewRequest); ok {
			r.Passive = true // the provider pays for the tests, and only the host has all their evidence
		}
		resp, err := next(ctx, req)
		o, ok := resp.(*usagepb.OverviewResponse)
		if !ok || err != nil {
			return resp, err
		}
		o.Disk = nil
		for _, b := range []*usagepb.BackupState{o.ContinuousBackup, o.ScheduledBackup} {
			if b != nil {
				b.Failure = ""
			}
		}
		if o.SizeError != "" {
			o.SizeError = "the provider's storage has not responded"
		}
		for _, known := range health.Messages(h.unseenBy(store)) {
			if !slices.ContainsFunc(o.Conditions, func(m *usagepb.Condition) bool { return m.Name == known.Name }) {
				o.Conditions = append(o.Conditions, known)
			}
		}
		for i, m := range o.Conditions {
			c := condition.Condition{
				Name: condition.Name(m.Name), Since: time.UnixMilli(m.SinceUnixMs), Text: m.Text, Reason: reason.Reason(m.Reason),
				Plan: remedy.Decode(m.Plan, m.Remedy, condition.Words[string](m.Command)),
			}
			switch {
			case !c.Name.Kind().ForCustomer:
				c = health.Withhold(c, theProvider)
			case o.GetResponder().GetRestricted(): // the store has not withheld what the host has added
				c = health.Withhold(c, health.Root)
			default:
				c.Plan = customersPlan(c)
			}
			o.Conditions[i] = health.Messages([]condition.Condition{c})[0]
		}
		promisesForCustomer(o)
		return o, nil
	}
}

// unseenBy returns conditions of a loaded store that its own checks may not find: its certificates, and what an earlier run has found.
func (h *Host) unseenBy(store string) []condition.Condition {
	h.mu.Lock()
	e, t := h.Listing().Stores[store], h.tenants[store]
	h.mu.Unlock()
	if e == nil || t == nil || !t.isLoaded() {
		return nil
	}
	return slices.DeleteFunc(append(t.watch.conditions(), expiryOf(e).conditions(store)...), func(c condition.Condition) bool {
		return c.Name.Kind().ForCustomer && c.Name != condition.NoCompaction && c.Name != condition.DamagedValue
	})
}
