package host

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
)

// The code below has the plans for the provider, who has the host's commands but no certificate of a store. A store's own plan is translated
// by its steps and by the condition's reason, and never by its words.

const theCustomer = "the store's customer"

// provider makes the plans for one store.
type provider struct {
	*catalog.Entry
	host *Host
}

func (p provider) call(purpose, verb string, flags ...string) remedy.Step {
	return admin.Call(purpose, verb, p.Name, flags...)
}

func (p provider) raiseQuota() remedy.Step { return p.call("raise its quota", "set", "--quota=SIZE") }

// restoreIf returns the way that replaces the store's data.
func (p provider) restoreIf(clause string) remedy.Plan {
	if p.host.settings.backup.continuous == 0 {
		return remedy.If(clause, p.call("restore the store from a snapshot", "restore", "--from=SNAPSHOT")).Losing("the writes after that snapshot")
	}
	return remedy.If(clause, p.call("restore the store from its backup", "restore")).Losing("the writes that the backup lacks")
}

func (p provider) failed(err error) condition.Condition {
	c := condition.Condition{Name: condition.StoreFailed, Text: "the store has failed: " + err.Error(), Since: time.Now()}
	switch dir := filepath.Join(p.host.place(), p.Location); {
	case p.host.database == nil && errors.Is(err, fs.ErrPermission):
		c.Plan = remedy.Do(remedy.Permit(dir, err))
	case p.host.database == nil && errors.Is(err, syscall.ENOSPC):
		c.Plan = remedy.Do(remedy.FreeSpace(dir))
	default:
		c.Plan = p.restoreIf("the data is lost or damaged")
	}
	return c
}

func (p provider) refuses(why error) condition.Condition {
	suspend, resume := p.call("suspend the store", "suspend"), p.call("resume the store", "resume")
	restoring := p.restoreIf("you want its earlier data back")
	restoring[0].Steps = []remedy.Step{suspend, restoring[0].Steps[0], resume}
	return condition.Condition{
		Name: condition.StoreFailed, Text: "the store refuses all requests: " + why.Error(),
		Plan: restoring.OrIf("you accept the data as it is now", suspend, resume).Losing("the writes that the database no longer has"),
	}
}

// translate returns a condition that the store reports, with a plan for the provider.
func (p provider) translate(c condition.Condition) condition.Condition {
	switch {
	case c.Name == condition.WritesLost && c.Reason != reason.RaftLogCut: // with that reason the store serves, and the note is in its directory
		c.Plan = admin.WritesLost(p.Name, 0).Plan
	case p.State == catalog.Suspended: // the host checks no such store, so no other way would end the condition
		c.Plan = remedy.If("the store may serve its clients again", p.call("resume the store", "resume"))
	case c.Name == condition.FullSoon:
		c.Plan = remedy.If("the store should grow", p.raiseQuota())
	case lacksSpace(c.Name):
		c.Plan = makeRoom(admin.Command("reclaim", p.Name), p.raiseQuota())
	case hasOnlyCopy(c):
		c.Plan = p.saveOnlyCopy()
	default:
		c.Plan = p.ways(c.Plan)
	}
	return c
}

// lacksSpace reports whether the store's own plan for a condition would change a setting, which all stores of a host share.
func lacksSpace(name condition.Name) bool {
	basis := name.Kind().Basis
	return name == condition.NoSpace || basis == condition.BySize || basis == condition.ByOldVersions
}

// makeRoom returns the plan for such a condition. grow is the step that leads to a larger quota.
func makeRoom(reclaim []string, grow remedy.Step) remedy.Plan {
	return remedy.Do(remedy.Call("free the space of old versions", reclaim...)).Losing("the old versions of keys, but no current value").
		OrIf("the store should grow", grow)
}

// ways translates each way of a plan.
func (p provider) ways(plan remedy.Plan) remedy.Plan {
	plan = slices.Clone(plan)
	for i, way := range plan {
		plan[i].Steps = p.steps(way.Steps)
	}
	return plan
}

// hasOnlyCopy reports whether a condition says that the store's files are gone, so that an unload would lose the data.
func hasOnlyCopy(c condition.Condition) bool {
	return c.Name == condition.StorageFailing && c.Reason == reason.OnlyCopy
}

// saveOnlyCopy returns the plan for such a condition. It must not suspend the store before the data is saved.
func (p provider) saveOnlyCopy() remedy.Plan {
	const gone = "the data is gone"
	if p.host.settings.backup.continuous != 0 {
		return p.restoreIf(gone)
	}
	save := askCustomer(remedy.Call("save a snapshot", "keelson", "snapshot", "save", "snapshot.db", "--lost-quorum"))
	return remedy.Do(save).OrIf(gone, save, p.call("restore the store from that file", "restore", "--from=snapshot.db")).Losing("the writes after the snapshot")
}

// steps translates one way. The host's commands take the place of the store's.
func (p provider) steps(way []remedy.Step) (all []remedy.Step) {
	for _, s := range way {
		switch {
		case runs(s, "reclaim"):
			s.Words = admin.Command("reclaim", p.Name, s.Words[2:]...)
		case runs(s, "backup", "heal"):
			s.Words = admin.Command("heal", p.Name, s.Words[3:]...)
		case s.Connects && !runs(s, "store"):
			s = askCustomer(s)
		case s.Action == remedy.ActionDeleteKeys:
			s = remedy.Tell(theCustomer + " to delete keys under " + s.Target)
		case s.Action == remedy.ActionStop: // the other stores must go on serving
			s = remedy.Run("suspend the store", admin.Command("suspend", p.Name, p.host.settings.adminFlag)...)
		case s.Action == remedy.ActionStart:
			s = remedy.Run("resume the store", admin.Command("resume", p.Name, p.host.settings.adminFlag)...)
		}
		all = append(all, s)
	}
	return all
}

// runs reports whether a step's command begins with these words after "keelson".
func runs(s remedy.Step, words ...string) bool {
	return len(s.Words) > len(words) && slices.Equal(s.Words[1:1+len(words)], words)
}

// askCustomer hands over a command that needs a certificate of the store.
func askCustomer(s remedy.Step) remedy.Step {
	tell := remedy.Tell(theCustomer + " to " + s.Target)
	tell.Words = s.Words
	return tell
}

// The code below has the plans for a store's customer, who has the store's commands, and must learn nothing about the host.

const theProvider = "the provider of this store"

// customersPlan is for a condition whose kind is ForCustomer. It drops the ways that name the host's settings, files or backup.
func customersPlan(c condition.Condition) remedy.Plan {
	if lacksSpace(c.Name) && c.Name != condition.FullSoon {
		return makeRoom([]string{"keelson", "reclaim"}, remedy.Tell(theProvider))
	}
	needsHost := func(s remedy.Step) bool {
		if runs(s, "backup", "heal") {
			return !slices.Equal(s.Words[3:], []string{"--from=BACKUP"})
		}
		return !(s.Action == remedy.ActionRun && s.Connects || s.Action == remedy.ActionTell || s.Action == remedy.ActionWait)
	}
	own := c.Plan.Without(func(w remedy.Way) bool { return slices.ContainsFunc(w.Steps, needsHost) })
	if _, sure := own.Sure(); !sure && len(own) < len(c.Plan) {
		return remedy.Do(remedy.Tell(theProvider)).Or(own)
	}
	return own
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
			c := condition.FromMessage(m)
			switch {
			case !c.Name.Kind().ForCustomer:
				c = health.Withhold(c, theProvider)
			case o.GetResponder().GetRestricted(): // the store has not withheld what the host has added
				c = health.Withhold(c, health.Root)
			default:
				c.Plan = customersPlan(c)
			}
			o.Conditions[i] = c.Message()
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
