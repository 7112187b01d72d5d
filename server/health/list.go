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
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// Messages converts conditions for an overview.
func Messages(conditions []condition.Condition) (all []*usagepb.Condition) {
	for _, c := range conditions {
		text, command := c.Released()
		all = append(all, &usagepb.Condition{
			Name: string(c.Name), Severity: string(c.Name.Kind().Severity), SinceUnixMs: max(c.Since.UnixMilli(), 0),
			Text: strings.ToValidUTF8(c.Text, "\ufffd"), Remedy: strings.ToValidUTF8(text, "\ufffd"),
			Command: condition.Words[[]byte](command), Reason: string(c.Reason), Plan: c.Plan.Encode(),
		})
	}
	return all
}

// Root is whom a user tells who may not see a condition.
const Root = "a user with the role root, who sees more in keelson status"

// Withhold returns a condition without its keys, paths and numbers. Its plan says whom to tell.
func Withhold(c condition.Condition, whom string) condition.Condition {
	return condition.Condition{Name: c.Name, Since: c.Since, Text: strings.ReplaceAll(c.Name.Kind().Meaning, "`", ""), Plan: remedy.Do(remedy.Tell(whom))}
}

// Entry is a condition of a store, with the servers that report it. Scripts read its JSON.
type Entry struct {
	Name     condition.Name     `json:"name"`
	Severity condition.Severity `json:"severity"`
	// Since is zero if it is unknown.
	Since   time.Time `json:"since,omitzero"`
	Servers []string  `json:"servers"`
	Text    string    `json:"text"`
	Remedy  string    `json:"remedy"`
	// Command lacks the flags of the connection.
	Command []string `json:"-"`
	// Plan is the remedy as data. Remedy and Command follow from it.
	Plan remedy.Plan `json:"plan"`
	// Whole is set if the text names the machines itself, so that it does not matter who reports it.
	Whole bool `json:"-"`
}

// ServerName returns the name of a server, or its ID if it has not started yet.
func ServerName(name string, id uint64) string { return cmp.Or(name, fmt.Sprintf("%x", id)) }

// FromEtcdAPI reports whether a client has put an overview together, for etcd.
// Such an overview says nothing about keys and backups.
func FromEtcdAPI(o *usagepb.OverviewResponse) bool { return !o.HasConditions }

// Join returns the conditions of all these servers, the most urgent first. What several of them report stands once.
func Join(overviews ...*usagepb.OverviewResponse) []Entry {
	all := []Entry{}
	// A condition of the whole store gets the words of the first server. If space is short, the smallest quota decides.
	byQuota := func(a, b *usagepb.OverviewResponse) int {
		return cmp.Compare(cmp.Or(a.QuotaBytes, math.MaxInt64), cmp.Or(b.QuotaBytes, math.MaxInt64))
	}
	for _, o := range slices.SortedStableFunc(slices.Values(overviews), byQuota) {
		listed := o.Conditions
		if FromEtcdAPI(o) {
			judged := slices.DeleteFunc(Judge(o), func(c condition.Condition) bool { return c.Name == condition.NoBackup })
			listed = append(Messages(judged), listed...)
		}
		for _, m := range slices.Concat(listed, Messages(unequalBackups(o, overviews))) {
			e := entryOf(m)
			isCutOff := e.Name == condition.NoLeader || e.Name == condition.AwaitsPartner
			if leaders := selfNamedLeaders(overviews); isCutOff && len(leaders) > 0 { // such a member would advise a recovery
				e.SetPlan(besideLeader(e.Plan, leaders[0]))
			}
			all = add(all, responder(o), e)
		}
	}
	Sort(all)
	return all
}

// besideLeader returns the plan of a member that has no leader, although the cluster has one. It keeps only the ways that lose nothing.
func besideLeader(p remedy.Plan, leader string) remedy.Plan {
	p = slices.DeleteFunc(slices.Clone(p), func(w remedy.Way) bool { return w.Loses != "" })
	if len(p) == 0 {
		p = remedy.Do(remedy.Wait("the server has found the leader").Noting("The network between the members, or another condition, keeps it from that"))
	}
	return p.Noting("Do not recover: " + leader + " leads the cluster")
}

// Add returns the entries with a condition of one more server.
func Add(all []Entry, server string, m *usagepb.Condition) []Entry {
	return add(all, server, entryOf(m))
}

func add(all []Entry, server string, e Entry) []Entry {
	i := slices.IndexFunc(all, e.same)
	if i < 0 {
		i = len(all)
		all = append(all, e)
	}
	if !e.Since.IsZero() && (all[i].Since.IsZero() || e.Since.Before(all[i].Since)) {
		all[i].Since = e.Since
	}
	if e.Name.Kind().OfStore || e.Name == condition.MemberAway {
		all[i].Plan, _ = all[i].Plan.MergeShared(e.Plan)
	} else {
		all[i].Plan, _ = all[i].Plan.Merge(e.Plan)
	}
	all[i].Servers = append(all[i].Servers, server)
	slices.Sort(all[i].Servers)
	return all
}

// Sort puts the most urgent entry first.
func Sort(all []Entry) {
	slices.SortStableFunc(all, func(a, b Entry) int {
		return cmp.Or(slices.Index(condition.Severities, a.Severity)-slices.Index(condition.Severities, b.Severity), a.rank()-b.rank())
	})
}

// SetPlan replaces the plan, and the fields that follow from it.
func (e *Entry) SetPlan(p remedy.Plan) {
	e.Plan = p
	e.Remedy, e.Command = p.Released("")
}

func entryOf(m *usagepb.Condition) Entry {
	e := Entry{Name: condition.Name(m.Name), Severity: condition.Severity(m.Severity), Text: m.Text, Remedy: m.Remedy, Command: condition.Words[string](m.Command)}
	e.Plan = remedy.Decode(m.Plan, e.Remedy, e.Command)
	if m.SinceUnixMs > 0 {
		e.Since = time.UnixMilli(m.SinceUnixMs).UTC()
	}
	return e
}

func (e Entry) same(other Entry) bool {
	alike := e.Text == other.Text && e.Remedy == other.Remedy && slices.Equal(e.Command, other.Command)
	return e.Name == other.Name && (e.Name.Kind().OfStore || alike && (e.Name == condition.MemberAway || !replacesData(e.Plan)))
}

// replacesData reports whether a plan moves a server's files away, or restores them. Such a plan is for one machine at a time.
func replacesData(p remedy.Plan) bool {
	return slices.ContainsFunc(p.Steps(), func(s remedy.Step) bool {
		return s.Action == remedy.ActionMoveAway || len(s.Words) > 1 && s.Words[1] == "restore"
	})
}

// rank puts causes before their effects, as condition.Kinds does.
func (e Entry) rank() int { return e.Name.Rank() }

// Well reports whether there is nothing but advice.
func Well(entries []Entry) bool {
	return !slices.ContainsFunc(entries, func(e Entry) bool { return e.Severity != condition.Advice })
}

// Sentence returns the text or the remedy of a condition with a capital letter and a full stop. A program's name stays as it is, and so
// does a first word that is no word of English, such as node2. A text must not begin with any other name of a member.
func Sentence(text string) string {
	word, _, _ := strings.Cut(text, " ")
	switch {
	case text == "":
		return ""
	case strings.HasPrefix(text, "keelson "), strings.HasPrefix(text, "kine"), strings.ContainsAny(word, "0123456789._/"):
		return text + "."
	}
	first, size := utf8.DecodeRuneInString(text)
	return string(unicode.ToUpper(first)) + text[size:] + "."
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
