package picture

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A script in testdata has situations. Each begins with "# title", has lines that describe the machines, then "----", and then the
// verdict. The function apply lists the lines.
func TestScripts(t *testing.T) {
	files, _ := filepath.Glob("testdata/*.txt")
	if len(files) == 0 {
		t.Fatal("there are no scripts")
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		assert.OK(t, err)
		var rewritten []string
		for _, situation := range strings.Split("\n"+string(text), "\n# ")[1:] {
			title, rest, _ := strings.Cut(situation, "\n")
			given, want, _ := strings.Cut(rest, "----\n")
			t.Run(title, func(t *testing.T) {
				var w interface {
					apply(*testing.T, []string)
					verdict() string
				} = new(world)
				if strings.HasPrefix(given, "peer ") {
					w = new(peerWorld)
				}
				for line := range strings.Lines(given) {
					w.apply(t, strings.Fields(line))
				}
				got := w.verdict()
				rewritten = append(rewritten, strings.TrimSpace("# "+title+"\n"+given+"----\n"+got)+"\n")
				if got != strings.TrimSpace(want) && !*write {
					t.Errorf("got\n%s\nwant\n%s", got, strings.TrimSpace(want))
				}
			})
		}
		if *write {
			assert.OK(t, os.WriteFile(file, []byte(strings.Join(rewritten, "\n")), 0o644))
		}
	}
}

var write = flag.Bool("write", false, "replace the verdicts of the scripts. Read the difference before you commit it")

var noon = time.Date(2027, 1, 5, 12, 0, 0, 0, time.UTC)

// world stands in for the servers and for package survey.
type world struct {
	nodes              []*node
	shared, leaderless bool
	asker, evicted     string
	// withKey is the machine whose key the command uses.
	withKey *node
}

type node struct {
	name, ip                     string
	id                           uint64
	spare, leaving               bool
	stopped, off, hangs, moved   bool
	filesDeleted, noName         bool
	cloned, smallQuota, wrongDNS bool
	noDatabase                   bool
	onPostgres, otherDatabase    bool
	pooled, masqueraded          bool
	cannotCall, hearsLeader      bool
	noDNS, dnsHangs, pod         bool
	seesNoBackup                 bool
	blackHole, smallDisk         bool
	largeRequests, neverRestores bool
	otherPeerPort, tooOld        bool
	election                     time.Duration
	starting                     bool
	waitsFor                     condition.Name
	closed                       []string
	behind                       time.Duration
}

func (w *world) apply(t *testing.T, words []string) {
	for _, name := range words[1:] {
		i := slices.IndexFunc(w.nodes, func(n *node) bool { return n.name == name })
		if words[0] == "members" || words[0] == "postgres" || words[0] == "spare" {
			i = len(w.nodes)
			w.nodes = append(w.nodes, &node{name: name, id: uint64(i + 1), ip: fmt.Sprint("10.0.0.", i+1), spare: words[0] == "spare", onPostgres: words[0] == "postgres"})
			w.shared = w.shared || words[0] == "postgres"
			continue
		}
		switch n := w.nodes[i]; words[0] {
		case "asked-on":
			w.asker = name
		case "key-of":
			w.withKey = n
		case "evict":
			w.evicted = name
		case "stopped":
			n.stopped = true
		case "off":
			n.off = true
		case "no-name":
			n.noName = true
			n.off = true
		case "drops-outgoing":
			n.cannotCall = true
		case "lacks-dns":
			n.noDNS = true
		case "dns-hangs":
			n.dnsHangs = true
		case "hears-leader":
			n.hearsLeader = true
		case "too-old":
			n.tooOld = true
		case "pod":
			n.pod = true
		case "hangs":
			n.hangs = true
		case "drops-large-packets":
			n.blackHole = true
		case "other-peer-port":
			n.otherPeerPort, n.closed = true, append(n.closed, "2380")
		case "small-disk":
			n.smallDisk = true
		case "large-requests":
			n.largeRequests = true
		case "never-restores":
			n.neverRestores = true
		case "slow-election":
			n.election = 50 * time.Second
		case "patient-election":
			n.election = 2 * time.Second
		case "leaving":
			n.leaving = true
		case "no-database":
			n.noDatabase = true
		case "other-database":
			n.otherDatabase = true
		case "files-deleted":
			n.filesDeleted = true
		case "sees-no-backup":
			n.seesNoBackup = true
		case "cloned":
			n.cloned = true
		case "masqueraded":
			n.masqueraded = true
		case "no-leader":
			w.leaderless = true
		case "pooled":
			n.pooled = true
		case "small-quota":
			n.smallQuota = true
		case "wrong-dns":
			n.wrongDNS = true
		case "moved":
			n.moved = true
		case "starting":
			n.starting = true
		case "superseded":
			n.waitsFor = condition.Superseded
		case "drops-2379", "drops-2380":
			n.closed = append(n.closed, strings.TrimPrefix(words[0], "drops-"))
		case "two-years-behind":
			n.behind = 730 * 24 * time.Hour
		case "an-hour-behind":
			n.behind = time.Hour
		default:
			t.Fatalf("unknown line: %s", words)
		}
	}
}

func (n *node) runs() bool   { return !n.stopped && !n.off && !n.hangs }
func (n *node) serves() bool { return n.runs() && !n.spare && !n.starting && n.waitsFor == "" }

// isolated reports whether the node reaches nobody. The others then have a leader or no DNS either, and do not call it.
func (n *node) isolated() bool { return n.cannotCall || n.noDNS || n.dnsHangs }

func (n *node) port(number string) Port {
	p := Port{Address: n.ip + ":" + number, Reach: Open}
	switch {
	case n.wrongDNS:
		return Port{Address: n.name + ".example:" + number, IP: "10.0.0.77", Reach: NoRoute}
	case n.noName:
		return Port{Address: n.name + ".example:" + number, Reach: NoName}
	case n.off, n.moved, slices.Contains(n.closed, number):
		p.Reach = Silent
	case n.stopped, number == "2379" && !n.serves() && !n.hangs:
		p.Reach = Refused
	}
	return p
}

func (n *node) self() *Self {
	now := noon.Add(-n.behind)
	s := &Self{Now: now, Addresses: []string{n.ip}, CertificateEnds: now.AddDate(1, 0, 0), Spare: n.spare}
	s.Site = remedy.Site{Name: n.name, Service: "keelson", Alike: true}
	election := cmp.Or(n.election, time.Second)
	s.Settings = &Settings{ElectionTimeout: election, Heartbeat: election / 10, MaxRequestBytes: 1e6, Founds: !n.onPostgres, RestoreIfEmpty: !n.neverRestores}
	if s.PeerPorts = []string{"2380"}; n.otherPeerPort {
		s.PeerPorts[0] = "2390"
	}
	if n.largeRequests {
		s.Settings.MaxRequestBytes *= 10
	}
	if s.Room = (&Room{Dir: "/data", Free: 9e9, Total: 10e9}); n.smallDisk {
		s.Room.Free, s.Room.Total = 6e6, 6e6
	}
	if n.onPostgres {
		s.Database = map[bool]string{true: "other:5432/db", false: "pg:5432/db"}[n.otherDatabase]
	}
	if n.pooled {
		s.Database = "pooler:6432/db"
	}
	if n.noDatabase {
		plan := remedy.Do(remedy.Tell("the administrator"))
		s.Conditions = []condition.Condition{{Name: condition.NoLeader, Text: "it has no database", Plan: plan}}
	}
	if n.seesNoBackup {
		s.NoBackup = &NoBackup{Place: "/backups"}
	}
	if n.moved {
		s.Addresses = []string{"10.0.0.99"}
	}
	if !n.serves() {
		s.Waits = "it waits"
	}
	if n.waitsFor != "" {
		plan := remedy.Do(remedy.Run("rejoin", "keelson", "member", "accept").On(n.name))
		s.Conditions = []condition.Condition{{Name: n.waitsFor, Text: "its data has diverged", Plan: plan}}
	}
	return s
}

func (w *world) viewOf(observer *node) View {
	v := View{Observer: observer.name, Self: observer.self()}
	for _, n := range w.nodes {
		if n == observer {
			continue
		}
		s := Observation{Name: n.name, Recorded: !n.pod, Leaving: n.leaving, ClientURL: "https://" + n.ip + ":2379", Client: n.port("2379")}
		if !w.shared {
			s.Peer = n.port("2380")
		}
		switch name := n.name + ".example:2380"; {
		case observer.cannotCall:
			s.Peer.Reach, s.Client.Reach = Silent, Silent
		case observer.noDNS:
			s.Peer, s.Client = Port{Address: name, Reach: NoName}, Port{}
		case observer.dnsHangs:
			s.Peer, s.Client = Port{Address: name, Reach: NoDNS}, Port{}
		}
		calls := !n.cannotCall && !n.noDNS && !n.dnsHangs && !observer.isolated()
		reached := s.forMachines().Reach == Open && n.runs()
		if s.Runs = reached || n.runs() && !w.shared && calls; reached { // a machine that nobody reaches has no leader, and calls the others
			s.Self = n.self()
		}
		if s.Connected = reached && n.serves() && !n.otherDatabase && !n.noDatabase; !s.Connected && !n.spare {
			s.AwaySince = noon.Add(-119*time.Minute - observer.behind)
		}
		if n.masqueraded && w.leaderless { // only then does a connected member call
			s.CallsFrom = "10.0.0.254"
		}
		if n.tooOld {
			s.TooOld, s.Connected, s.AwaySince = true, false, noon.Add(-time.Hour)
		}
		if n.blackHole {
			s.Runs, s.Self = false, nil
		}
		if n.cloned {
			s.CallsFrom = "10.0.0.55"
		}
		v.Others = append(v.Others, s)
	}
	return v
}

func (w *world) overviewOf(n *node) *usagepb.OverviewResponse {
	view := w.viewOf(n)
	o := &usagepb.OverviewResponse{Responder: &usagepb.Responder{MemberId: n.id, Name: n.name}, HasConditions: true, SharedDatabase: w.shared}
	var away []string
	for _, s := range view.Others {
		if !s.AwaySince.IsZero() {
			away = append(away, s.Name)
		}
	}
	for _, m := range w.listed() {
		o.Servers = append(o.Servers, &usagepb.Server{MemberId: m.id, Name: m.name, Leader: m.id == 1 && !w.leaderless})
	}
	var own []condition.Condition
	plan := remedy.Do(remedy.Start().On(away...)).OrIf("it is lost", remedy.Run("evict it", "keelson", "member", "evict"))
	if len(away) > 0 {
		own = append(own, condition.Condition{Name: condition.MemberAway, Text: "no connection", Plan: plan.At(remedy.Site{Name: n.name, Service: "keelson", Alike: true})})
	}
	if n.isolated() && !n.hearsLeader {
		own = append(own, condition.Condition{Name: condition.NoLeader, Text: "it has no leader", Plan: plan[:1].
			OrIf("they are running", remedy.Open("the peer port", "the other members").On(away...)).OrIf("they are lost", remedy.Run("recover", "keelson", "recover")).Losing("writes")})
	}
	o.SizeInUseBytes = 8e6
	if o.QuotaBytes = 2e9; n.smallQuota {
		o.QuotaBytes = 1e6
		raise := remedy.Do(remedy.Set("quota-backend-bytes", "2000000").On(remedy.AllServers), remedy.Restart().On(remedy.AllServers))
		own = append(own, condition.Condition{Name: condition.NearlyFull, Text: "it is nearly full", Plan: raise})
	}
	if slices.ContainsFunc(w.nodes, func(n *node) bool { return n.otherDatabase }) {
		own = append(own, condition.Condition{Name: condition.BackupRival, Text: "another server writes to its backup", Plan: remedy.If("this is the copy", remedy.Stop())})
	}
	if w.leaderless {
		own = append(own, condition.Condition{Name: condition.NoLeader, Text: "it has no leader", Plan: remedy.Do(remedy.Wait("the election has ended"))})
	}
	if n.filesDeleted {
		rebuild := remedy.Do(remedy.Stop(), remedy.MoveAway("/data"), remedy.Start())
		own = append(own, condition.Condition{
			Name: condition.StorageFailing, Text: "its files are gone", Plan: rebuild.OrIf("they were moved", remedy.PutBack("/data")).At(remedy.Site{Name: n.name}),
		})
	}
	answer := condition.Answer{}
	for _, p := range condition.Promises {
		answer[p] = condition.KeptUnless()
	}
	o.Conditions, o.Promises, o.View = health.Messages(own), health.PromiseMessages(answer.Despite(own)), view.Encode()
	return o
}

// listed returns the servers that an overview lists.
func (w *world) listed() []*node {
	return slices.DeleteFunc(slices.Clone(w.nodes), func(n *node) bool { return n.spare || w.shared && (!n.serves() || n.otherDatabase || n.noDatabase) })
}

func (w *world) verdict() string {
	e := Evidence{Now: noon}
	for _, n := range w.listed() {
		asked := Asked{ID: n.id, Name: n.name}
		blind := slices.ContainsFunc(w.nodes, func(n *node) bool { return n.name == w.asker && n.isolated() })
		if n.name == w.asker && n.serves() || n.port("2379").Reach == Open && n.serves() && !blind && !n.blackHole {
			e.Overviews = append(e.Overviews, w.overviewOf(n))
		} else {
			asked.Error = "no response"
		}
		if e.Asked = append(e.Asked, asked); n.name == w.asker {
			e.Addresses, e.Now = n.self().Addresses, n.self().Now
		}
	}
	if w.withKey != nil { // a command works with no machine, and misses none
		e.Own = &View{Observer: w.withKey.name, Others: w.viewOf(w.withKey).Others}
		for i := range e.Own.Others {
			e.Own.Others[i].Connected, e.Own.Others[i].AwaySince = false, time.Time{}
		}
	}
	if n := w.withKey; n != nil && n.starting {
		e.Asked, e.Here = nil, &Here{Name: n.name, Self: n.self()}
	}
	p := Compose(e)
	if w.evicted != "" {
		return p.Evicting(w.evicted)
	}
	v := p.Judge()
	var roles []string
	for _, m := range p.Machines {
		roles = append(roles, m.Name+" "+string(m.Role))
	}
	lines := []string{strings.Join(roles, ", ")}
	for _, promise := range condition.Promises {
		if e := v.Promises[promise]; e.State == condition.Broken || promise == condition.Serves {
			lines = append(lines, strings.TrimSpace(fmt.Sprintf("%s: %s %s", promise, e.State, e.Text)))
		}
	}
	for _, f := range v.Findings {
		lines = append(lines, fmt.Sprintf("%s: %s", f.Name, f.Text))
		for _, line := range f.Advice().Screen("", nil) {
			lines = append(lines, "  "+line)
		}
	}
	lines = slices.Concat(lines, v.Notes, v.Doubts, []string{map[bool]string{true: "well", false: "not well"}[v.Well]})
	return strings.Join(lines, "\n")
}
