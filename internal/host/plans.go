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

	"github.com/keelson-io/keelson/internal/backup/restore"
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

const (
	theCustomer = "the store's customer"
	oldVersions = "the old versions of keys, but no current value"
)

// provider makes the plans for one store.
type provider struct {
	*catalog.Entry
	// data names the store's directory or schema.
	data string
	host *settings
}

func (h *Host) providerOf(e *catalog.Entry) provider {
	p := provider{Entry: e, data: "the schema " + e.Location, host: &h.settings}
	if h.database == nil {
		p.data = restore.Absolute(filepath.Join(h.settings.storesDir, e.Location))
	}
	return p
}

func (p provider) call(purpose, verb string, flags ...string) remedy.Step {
	return admin.Call(purpose, verb, p.Name, flags...)
}

// orRestore adds the way that replaces the store's data.
func (p provider) orRestore(plan remedy.Plan, clause string) remedy.Plan {
	if p.host.backup.continuous == 0 {
		return plan.OrIf(clause, p.call("restore the store from a snapshot", "restore", "--from=SNAPSHOT")).Losing("the writes after that snapshot")
	}
	return plan.OrIf(clause, p.call("restore the store from its backup", "restore")).Losing("the writes that the backup lacks")
}

func (p provider) failed(err error) condition.Condition {
	const loadsAgain = "The host loads the store again when the next client connects, or when you run keelson status"
	clause, step := "you can end that cause", remedy.Correct(p.data)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		clause, step = "the data was only moved", remedy.PutBack(p.data)
	case errors.Is(err, fs.ErrPermission):
		clause, step = "", remedy.Permit(p.data, err)
	case errors.Is(err, syscall.ENOSPC):
		clause, step = "", remedy.FreeSpace(p.data)
	}
	plan := remedy.If(clause, step.Noting(loadsAgain))
	if clause != "" {
		plan = p.orRestore(plan, "the data is lost or damaged")
	}
	return condition.Condition{Name: condition.StoreFailed, Text: "the store has failed: " + err.Error(), Since: time.Now(), Plan: plan}
}

func (p provider) refuses(why error) condition.Condition {
	suspend, resume := p.call("suspend the store", "suspend"), p.call("resume the store", "resume")
	restoring := p.orRestore(nil, "you want its earlier data back")
	restoring[0].Steps = []remedy.Step{suspend, restoring[0].Steps[0], resume}
	return condition.Condition{
		Name: condition.StoreFailed, Text: "the store refuses all requests: " + why.Error(),
		Plan: restoring.OrIf("you accept the data as it is now", suspend, resume).Losing("the writes that the database no longer has"),
	}
}

func storeLoadsLong() condition.Condition {
	return condition.Condition{
		Name: condition.StoreFailed, Text: "the store has been loading for over a minute, and its clients wait",
		Plan: remedy.Do(remedy.Wait("it has loaded").Noting("A very large store may need that long. Otherwise the host's log says what it waits for")),
	}
}

// translate returns a condition that the store reports, with a plan for the provider.
func (p provider) translate(c condition.Condition) condition.Condition {
	if c.Name == condition.NoLeader {
		c.Text = "this store takes no writes, although the host can read its catalog"
	}
	c.Plan = p.planFor(c)
	if p.State == catalog.Suspended && c.Name != condition.WritesLost {
		c.Plan = p.whileSuspended(c.Plan)
	}
	return c
}

func (p provider) planFor(c condition.Condition) remedy.Plan {
	reclaim := p.call("reclaim the space of old versions", "reclaim")
	raise := p.call("raise its quota", "set", "--quota=SIZE")
	switch {
	case c.Name == condition.NoSpace, c.Name == condition.NearlyFull:
		return remedy.Do(reclaim).Losing(oldVersions).OrIf("the live keys fill the store", raise, reclaim).Losing(oldVersions)
	case c.Name == condition.FullSoon:
		return remedy.Do(remedy.Tell(theCustomer)).OrIf("the store should grow", raise)
	case c.Name == condition.AtQuota:
		return remedy.Do(remedy.Tell(theCustomer + ", who has set that quota"))
	case c.Name == condition.NoCompaction, c.Name == condition.OldBytes:
		return remedy.Do(reclaim.Noting("The condition returns unless " + theCustomer + " compacts more often")).Losing(oldVersions)
	case c.Name == condition.NoLeader:
		return p.orRestore(remedy.If("the data was only moved or renamed", remedy.PutBack(p.data).Noting("The host's log has the cause")), "the data is gone")
	case c.Name == condition.WritesLost && c.Reason != reason.RaftLogCut: // with that reason the store serves, and the note is in its directory
		return admin.WritesLost(p.Name, 0).Plan
	case hasOnlyCopy(c):
		return p.saveOnlyCopy()
	}
	return p.ways(c.Plan)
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

func (p provider) saveOnlyCopy() remedy.Plan {
	const gone = "the data is gone"
	plan := remedy.If("a mount, a link or a move is the cause",
		remedy.PutBack(p.data).Noting("Until then, suspending the store or restarting the host would drop the data in memory"))
	if p.host.backup.continuous != 0 {
		return p.orRestore(plan, gone)
	}
	save := askCustomer(remedy.Call("save a snapshot", "keelson", "snapshot", "save", "snapshot.db", "--lost-quorum"))
	return plan.OrIf(gone, save, p.call("restore the store from that file", "restore", "--from=snapshot.db")).Losing("the writes after the snapshot")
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
			s = remedy.Run("suspend the store", admin.Command("suspend", p.Name, p.host.adminFlag)...)
		case s.Action == remedy.ActionStart:
			s = remedy.Run("resume the store", admin.Command("resume", p.Name, p.host.adminFlag)...)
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
	if s.Action == remedy.ActionQuote {
		s.Target += ". With a certificate of the store, run"
		s.Connects = false
		return s
	}
	tell := remedy.Tell(theCustomer + " to " + s.Target).Noting(s.Note)
	tell.Words = s.Words
	return tell
}

// whileSuspended lets each way resume the store. Only a restore works before that.
func (p provider) whileSuspended(plan remedy.Plan) remedy.Plan {
	all := remedy.If("the store should stay suspended", remedy.Wait("it is resumed").Noting("The condition stays until then"))
	resume := []remedy.Step{p.call("resume the store", "resume")}
	for _, way := range plan {
		if slices.ContainsFunc(way.Steps, func(s remedy.Step) bool { return runs(s, "store", "restore") }) {
			way.Steps = slices.Concat(way.Steps, resume)
		} else {
			way.Steps = slices.Concat(resume, way.Steps)
		}
		all = append(all, way)
	}
	return all
}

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
