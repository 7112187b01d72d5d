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
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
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
