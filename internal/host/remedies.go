package host

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
)

// This file words a store's conditions for their two readers. The provider has the host's commands, but no certificate of the store.
// The customer has the store's commands, and must learn nothing about the host (HO19).

func storeFailed(err error) condition.Condition {
	return condition.Condition{
		Name: condition.StoreFailed, Text: "the store has failed: " + err.Error(), Since: time.Now(),
		Remedy: "Fix that cause, or replace the data with keelson store restore. " +
			"The host loads the store again when the next client connects, or when you run keelson status",
	}
}

func storeRefuses(store string, why error) condition.Condition {
	return condition.Condition{
		Name: condition.StoreFailed, Text: "the store refuses all requests: " + why.Error(),
		Remedy: "Suspend the store. Then run keelson store restore, or accept the loss with keelson store resume", Command: admin.Command("suspend", store),
	}
}

func storeLoadsLong() condition.Condition {
	return condition.Condition{
		Name: condition.StoreFailed, Text: "the store has been loading for over a minute, and its clients wait",
		Remedy: "A very large store may need that long. Otherwise the host's log says what it waits for",
	}
}

func raiseQuota(store string) string {
	return "raise the quota with keelson store set " + store + " --quota SIZE"
}

// forProvider returns a condition that a store reports, with a remedy for the host's administrator.
func forProvider(e *catalog.Store, c condition.Condition) condition.Condition {
	store := e.Name
	raise := raiseQuota(store)
	switch c.Name {
	case condition.NoSpace, condition.NearlyFull:
		c.Remedy = "Reclaim the space of old versions. If the live keys fill the store, " + raise
	case condition.FullSoon:
		c.Remedy = "Tell the store's customer, or " + raise
		c.Command = nil
	case condition.AtQuota:
		c.Remedy = "Tell the store's customer, who has set that quota"
	case condition.DamagedValue:
		c = damageForProvider(store, c)
	case condition.StorageFailing:
		if hasOnlyCopy(c) {
			c.Remedy = "Do not suspend the store or restart the host yet. Move the data back, or use keelson store restore " + store +
				" --local. Without a continuous backup, first ask the store's customer to run: " + condition.Command(c.Command...)
			c.Command = nil
		}
	case condition.NoLeader:
		c.Text = "this store takes no writes, although the host can read its catalog"
		c.Remedy = "The host's log has the cause. If the store's data is gone, put it back, or use keelson store restore"
	case condition.WritesLost:
		if c.Reason == reason.RaftLogCut { // the store serves, and the note is in its directory
			return c
		}
		lost := admin.WritesLost(store, 0)
		lost.Text = c.Text
		return lost
	}
	switch {
	case len(c.Command) < 2, c.Command[1] == "store":
	case c.Command[1] == "reclaim":
		c.Command = admin.Command("reclaim", store, c.Command[2:]...)
	default:
		c.Remedy += ". With a certificate of the store, run: " + condition.Command(c.Command...)
		c.Command = nil
	}
	if e.State == catalog.Suspended {
		c.Remedy = "The condition stays until the store is resumed. " + c.Remedy
		c.Command = nil
	}
	return c
}

// runs reports whether a condition's command begins with these words after "keelson".
func runs(c condition.Condition, words ...string) bool {
	return len(c.Command) > len(words) && slices.Equal(c.Command[1:1+len(words)], words)
}

// hasOnlyCopy reports whether a condition says that the store's files are gone, so that an unload would lose the data.
func hasOnlyCopy(c condition.Condition) bool {
	return c.Name == condition.StorageFailing && runs(c, "snapshot", "save")
}

func damageForProvider(store string, c condition.Condition) condition.Condition {
	c.Remedy = c.Template.Fill("keelson store heal "+store, "keelson store reclaim "+store)
	switch {
	case runs(c, "backup", "heal"):
		c.Command = admin.Command("heal", store, c.Command[3:]...)
	case c.Reason == reason.NoSoundCopy:
		c.Remedy = "The host has found no intact copy. If you have a backup or a snapshot, use keelson store heal " + store + " --from BACKUP. " +
			"Otherwise ask the store's customer to write that key again, or to delete it, which loses its value for good"
	}
	return c
}

// damageForCustomer keeps the text, which names the customer's key. The store's remedy may name the host's backup.
func damageForCustomer(c condition.Condition) condition.Condition {
	const noCopy = "The host has found no intact copy. If you have a backup or a snapshot, use keelson backup heal --from BACKUP. "
	switch {
	case c.Reason == reason.NoSoundCopy:
		c.Remedy = noCopy + "Otherwise write the key again. " +
			"Deleting the key is the last resort: its value is lost for good"
	case runs(c, "reclaim"):
		c.Remedy = noCopy + "Otherwise compact away the old versions of all keys, up to the revision that replaced the damaged one"
	default:
		c.Remedy = askProvider + ", who may have an intact copy. If you have a backup or a snapshot, use keelson backup heal --from BACKUP"
		c.Command = nil
	}
	return c
}

const (
	askProvider   = "Tell the provider of this store"
	askRoot       = "Ask a user with the role root to run keelson status"
	customersRoom = "Reclaim the space of old versions. If the live keys fill the store, delete some first, or ask the provider for a larger quota"
)

// customersRemedies replaces the remedies that a customer cannot follow.
var customersRemedies = map[condition.Name]string{
	condition.NoSpace:      customersRoom,
	condition.NearlyFull:   customersRoom,
	condition.FullSoon:     "Find the client that writes the most and slow it down, or ask the provider for a larger quota",
	condition.NoCompaction: "Compact the store now, and then regularly",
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
				Name: condition.Name(m.Name), Since: time.UnixMilli(m.SinceUnixMs), Text: m.Text, Remedy: m.Remedy,
				Command: condition.Words[string](m.Command), Reason: reason.Reason(m.Reason),
			}
			switch remedy := customersRemedies[c.Name]; {
			case !c.Name.Kind().ForCustomer:
				c = health.Withhold(c, askProvider)
			case o.GetResponder().GetRestricted(): // the store has not withheld what the host has added
				c = health.Withhold(c, askRoot)
			case c.Name == condition.DamagedValue:
				c = damageForCustomer(c)
			case remedy != "":
				c.Remedy = remedy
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
