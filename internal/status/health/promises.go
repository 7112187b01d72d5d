package health

import (
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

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

// JoinPromises returns the promises of a store. Entries are its conditions, and silent names the servers that have not answered.
func JoinPromises(overviews []*usagepb.OverviewResponse, entries []Entry, silent []string) condition.Answer {
	answer := condition.Answer{}
	for _, p := range condition.Promises {
		var all []condition.Evidence
		for _, o := range overviews {
			all = append(all, evidenceIn(o, p, len(overviews)+len(silent)))
		}
		if p == condition.Restore && slices.ContainsFunc(overviews, makesBackups) {
			all = slices.DeleteFunc(all, func(e condition.Evidence) bool { return e.State == condition.NotSetUp }) // see unequalBackups
		}
		if leaders := selfNamedLeaders(overviews); len(leaders) > 1 && p == condition.Serves {
			all = append(all, condition.Evidence{State: condition.NotKnown, Text: strings.Join(leaders, " and ") + " each claim to be the leader. If that persists, it is a split brain: stop all but one"})
		}
		answer[p] = despiteSilence(p, condition.Weigh(all...), silent)
	}
	var holding []condition.Condition
	for _, e := range entries {
		holding = append(holding, condition.Condition{Name: e.Name})
	}
	return answer.Despite(holding)
}

// evidenceIn returns what one of a store's servers says about a promise.
func evidenceIn(o *usagepb.OverviewResponse, p condition.Promise, servers int) condition.Evidence {
	i := slices.IndexFunc(o.Promises, func(m *usagepb.Promise) bool { return m.Name == string(p) })
	if i < 0 {
		return condition.Evidence{State: condition.NotShown, Text: responder(o) + " runs etcd, or a release of Keelson before 0.6"}
	}
	e := EvidenceOf(o.Promises[i])
	if e.State == condition.NotKnown && servers > 1 {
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

// selfNamedLeaders returns the members that take themselves for the leader. They answer at different times, so two prove no split brain.
func selfNamedLeaders(overviews []*usagepb.OverviewResponse) (names []string) {
	for _, o := range overviews {
		leads := func(s *usagepb.Server) bool { return s.Leader && s.MemberId == o.GetResponder().GetMemberId() }
		if len(o.Promises) > 0 && !o.SharedDatabase && slices.ContainsFunc(o.Servers, leads) {
			names = append(names, responder(o))
		}
	}
	return names
}

// unequalBackups finds a server that lacks a backup which another has. No server can see that by itself.
func unequalBackups(o *usagepb.OverviewResponse, all []*usagepb.OverviewResponse) []condition.Condition {
	if FromEtcdAPI(o) || o.GetResponder().GetRestricted() {
		return nil
	}
	for _, other := range all {
		set := remedy.Set("backup-continuous", (time.Duration(other.ContinuousBackup.GetIntervalMs()) * time.Millisecond).String())
		switch {
		case o.ContinuousBackup == nil && other.ContinuousBackup != nil:
		case o.ScheduledBackup == nil && other.ScheduledBackup != nil:
			set = remedy.Set("backup-schedule", "SCHEDULE").Noting("SCHEDULE is that of " + responder(other))
		default:
			continue
		}
		steps := []remedy.Step{set, remedy.Restart()}
		if !makesBackups(o) {
			steps = slices.Insert(steps, 0, remedy.Set("backup-to", "DESTINATION").Noting("DESTINATION is that of "+responder(other)+
				", whose other backup settings apply too, such as the recipients and how long backups are kept"))
		}
		return []condition.Condition{{
			Name: condition.BackupNotShared, Text: "the server runs without --" + set.Target + ", so that backup stops whenever this server is in charge",
			Plan: remedy.Do(steps...).At(remedy.Site{Name: responder(o)}),
		}}
	}
	return nil
}
