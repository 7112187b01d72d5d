// Package health draws conditions from a server's overview, and joins the lists of several servers into one.
//
// A server calls Judge on its own overview. A client calls it for etcd, which has no conditions. The package does no I/O.
package health

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// Messages converts conditions for an overview.
func Messages(conditions []condition.Condition) (all []*usagepb.Condition) {
	for _, c := range conditions {
		all = append(all, c.Message())
	}
	return all
}

// Root is whom a user tells who may not see a condition.
const Root = "a user with the role root, who sees more in keelson status"

// Withhold returns a condition without its keys, paths and numbers. Its plan says whom to tell.
func Withhold(c condition.Condition, whom string) condition.Condition {
	return condition.Condition{Name: c.Name, Since: c.Since, Text: strings.ReplaceAll(c.Name.Kind().Meaning, "`", ""), Plan: remedy.Do(remedy.Tell(whom))}
}

// ServerName returns the name of a server, or its ID if it has not started yet.
func ServerName(name string, id uint64) string { return cmp.Or(name, fmt.Sprintf("%x", id)) }

// FromEtcdAPI reports whether a client has put an overview together, for etcd.
// Such an overview says nothing about keys and backups.
func FromEtcdAPI(o *usagepb.OverviewResponse) bool { return !o.HasConditions }

// Join returns the conditions of all these servers, the most urgent first. What several of them report stands once.
func Join(overviews ...*usagepb.OverviewResponse) []condition.Condition {
	all := []condition.Condition{}
	// A condition of the whole store gets the words of the first server. If space is short, the smallest quota decides.
	byQuota := func(a, b *usagepb.OverviewResponse) int {
		return cmp.Compare(cmp.Or(a.QuotaBytes, math.MaxInt64), cmp.Or(b.QuotaBytes, math.MaxInt64))
	}
	for _, o := range slices.SortedStableFunc(slices.Values(overviews), byQuota) {
		if FromEtcdAPI(o) {
			for _, c := range slices.DeleteFunc(Judge(o), func(c condition.Condition) bool { return c.Name == condition.NoBackup }) {
				all = Add(all, responder(o), c)
			}
		}
		for _, m := range o.Conditions {
			all = Add(all, responder(o), condition.FromMessage(m))
		}
	}
	Sort(all)
	return all
}

// Add returns the list with a condition of one more server.
func Add(all []condition.Condition, server string, c condition.Condition) []condition.Condition {
	shared := c.Name.Kind().OfStore || c.Name == condition.MemberAway
	// A plan that replaces a server's data is for one machine at a time, so it is never merged.
	i := slices.IndexFunc(all, func(known condition.Condition) bool {
		return known.Name == c.Name && (c.Name.Kind().OfStore || known.Text == c.Text && (shared || known.Plan.Alike(c.Plan) && !replacesData(c.Plan)))
	})
	if i < 0 {
		c.Servers = []string{server}
		return append(all, c)
	}
	known := &all[i]
	if !c.Since.IsZero() && (known.Since.IsZero() || c.Since.Before(known.Since)) {
		known.Since = c.Since
	}
	if shared {
		known.Plan = known.Plan.MergeShared(c.Plan)
	} else {
		known.Plan = known.Plan.Merge(c.Plan)
	}
	known.Servers = slices.Compact(slices.Sorted(slices.Values(append(known.Servers, server))))
	return all
}

// replacesData reports whether a plan moves a server's files away, or restores them.
func replacesData(p remedy.Plan) bool {
	return slices.ContainsFunc(p.Steps(), func(s remedy.Step) bool {
		return s.Action == remedy.ActionMoveAway || len(s.Words) > 1 && s.Words[1] == "restore"
	})
}

// Sort puts the most urgent condition first, and causes before their effects.
func Sort(all []condition.Condition) {
	urgency := func(c condition.Condition) int { return slices.Index(condition.Severities, c.Severity()) }
	slices.SortStableFunc(all, func(a, b condition.Condition) int { return cmp.Or(urgency(a)-urgency(b), a.Name.Rank()-b.Name.Rank()) })
}

// Well reports whether there is nothing but advice.
func Well(all []condition.Condition) bool {
	return !slices.ContainsFunc(all, func(c condition.Condition) bool { return c.Severity() != condition.Advice })
}

var failingDestination = []condition.Name{
	condition.BackupUnmounted, condition.BackupFailing, condition.WitnessFailing, condition.BackupBehind, condition.CatalogUnsaved,
}

// DropHarmful removes the ways that accept a loss, while the destination of a backup or a witness fails. That destination may have
// what seems lost. No way creates a directory at any time, because a new one would hide that its share is not mounted.
func DropHarmful(all []condition.Condition) {
	for i, c := range all {
		// The backup of a damaged store fails although its destination works, and a restore is then the cure.
		damaged := c.Name == condition.Corrupt || c.Name == condition.DamagedValue
		blind := slices.ContainsFunc(all, func(other condition.Condition) bool {
			if damaged && other.Name == condition.BackupFailing {
				return false
			}
			return slices.Contains(failingDestination, other.Name) && (other.Store == "" || other.Store == c.Store)
		})
		if blind {
			all[i].Plan = c.Plan.Without(func(w remedy.Way) bool {
				// A reclaim stays: it loses no current value, and a full store takes no writes without it. It can leave a gap in the backup.
				return w.Loses != "" && w.Loses != oldVersions || slices.ContainsFunc(w.Steps, func(s remedy.Step) bool {
					return slices.Contains(s.Words, "accept") || slices.Contains(s.Words, "--empty")
				})
			})
		}
	}
}

// PromiseMessages converts an answer for an overview.
func PromiseMessages(answer condition.Answer) (all []*usagepb.Promise) {
	for _, p := range condition.Promises {
		e := answer[p]
		m := &usagepb.Promise{Name: string(p), State: string(e.State), Text: strings.ToValidUTF8(e.Text, "\ufffd")}
		for _, c := range e.Against {
			m.Conditions = append(m.Conditions, string(c.Name))
		}
		if e.Reach != nil {
			m.LagMs = new(e.Reach.Lag.Milliseconds())
			m.OldestUnixMs = max(e.Reach.Oldest.UnixMilli(), 0)
		}
		all = append(all, m)
	}
	return all
}

// EvidenceOf is the reverse of PromiseMessages. The conditions have only their names.
func EvidenceOf(m *usagepb.Promise) condition.Evidence {
	e := condition.Evidence{State: condition.State(m.State), Text: m.Text}
	if e.State != "" && !slices.Contains(condition.States, e.State) {
		return condition.Evidence{State: condition.NotKnown, Text: "the server runs a newer release, so use the binary of that release"}
	}
	for _, name := range m.Conditions {
		e.Against = append(e.Against, condition.Condition{Name: condition.Name(name)})
	}
	if m.LagMs != nil {
		e.Reach = &condition.Reach{Lag: time.Duration(*m.LagMs) * time.Millisecond}
		if m.OldestUnixMs > 0 {
			e.Reach.Oldest = time.UnixMilli(m.OldestUnixMs).UTC()
		}
	}
	return e
}

// JoinPromises returns the promises of a store, given its conditions. silent names the servers that have not answered.
func JoinPromises(overviews []*usagepb.OverviewResponse, holding []condition.Condition, silent []string) condition.Answer {
	answer := condition.Answer{}
	for _, p := range condition.Promises {
		var all []condition.Evidence
		for _, o := range overviews {
			all = append(all, evidenceIn(o, p, len(overviews)+len(silent)))
		}
		if p == condition.Restore && slices.ContainsFunc(overviews, makesBackups) { // the picture reports a server without one
			all = slices.DeleteFunc(all, func(e condition.Evidence) bool { return e.State == condition.NotSetUp })
		}
		answer[p] = despiteSilence(p, condition.Weigh(all...), silent)
	}
	answer = answer.Despite(holding)
	if i := slices.IndexFunc(overviews, Serves); i >= 0 { // one request that has reached a quorum outweighs any trouble of other servers
		answer[condition.Serves] = withLeaderOf(overviews[i], overviews)
	}
	return answer
}

// Serves reports whether a server has just made a request that needs a quorum.
func Serves(o *usagepb.OverviewResponse) bool {
	return evidenceIn(o, condition.Serves, 1).State == condition.Kept
}

// withLeaderOf returns the evidence of a server that serves. A follower has only read, so its leader's disk must work too.
func withLeaderOf(serving *usagepb.OverviewResponse, all []*usagepb.OverviewResponse) condition.Evidence {
	for _, o := range all {
		leads := slices.ContainsFunc(serving.Servers, func(s *usagepb.Server) bool { return s.Leader && s.MemberId == o.GetResponder().GetMemberId() })
		cannotWrite := slices.ContainsFunc(evidenceIn(o, condition.Serves, 1).Against, func(c condition.Condition) bool {
			return c.Name == condition.DiskFull || c.Name == condition.StorageFailing
		})
		if leads && cannotWrite && !o.SharedDatabase {
			return condition.Evidence{State: condition.NotKnown, Text: "a read has succeeded, but the leader " + responder(o) + " could not test a write"}
		}
	}
	return condition.KeptUnless()
}

// evidenceIn returns what one of a store's servers says about a promise.
func evidenceIn(o *usagepb.OverviewResponse, p condition.Promise, servers int) condition.Evidence {
	i := slices.IndexFunc(o.Promises, func(m *usagepb.Promise) bool { return m.Name == string(p) })
	if i < 0 {
		return condition.Evidence{State: condition.NotShown, Text: responder(o) + " runs etcd, or a release of Keelson before 0.6"}
	}
	e := EvidenceOf(o.Promises[i])
	if ofOne := e.State == condition.NotKnown || e.State == condition.NotSetUp && p == condition.Restart; ofOne && servers > 1 {
		e.Text = "on " + responder(o) + ", " + e.Text
	}
	return e
}

// despiteSilence returns the evidence of the servers that have answered, if it is enough. One server can speak for the backup.
func despiteSilence(p condition.Promise, e condition.Evidence, silent []string) condition.Evidence {
	switch {
	case e.State == condition.NotSetUp, e.State == condition.Kept && p == condition.Restore:
	case len(silent) > 0:
		return condition.Weigh(e, condition.Evidence{State: condition.NotKnown, Text: strings.Join(silent, ", ") + " did not respond"})
	case e.State == "":
		return condition.Evidence{State: condition.NotKnown, Text: "no server in charge has responded"}
	}
	return e
}

func responder(o *usagepb.OverviewResponse) string {
	return ServerName(o.GetResponder().GetName(), o.GetResponder().GetMemberId())
}

func makesBackups(o *usagepb.OverviewResponse) bool {
	return o.ContinuousBackup != nil || o.ScheduledBackup != nil
}
