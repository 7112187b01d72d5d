package start

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// TestScripts runs the files in testdata. A line "== title" begins the start of the server a, without facts. Each other line has facts
// that the server learns, "=>", and the step that must follow. After a colon comes a part of the step's reason. A ! before
// that part says that the reason must lack it.
// As in a server, a Wait forgets what was heard. The facts order=… and ended-by=… ask Judge and After instead of Next.
func TestScripts(t *testing.T) {
	files, _ := filepath.Glob("testdata/*.txt")
	seen := map[Action]bool{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		assert.OK(t, err)
		var s *script
		for i, line := range strings.Split(string(text), "\n") {
			words, want, ok := strings.Cut(line, "=>")
			switch {
			case strings.HasPrefix(line, "=="):
				s = &script{t: t, Facts: Facts{Settings: Settings{Name: "a", PeerURLs: []string{url("a")}, AdvertisedURLs: []string{url("a")}}}}
			case ok:
				got, why := s.learn(strings.Fields(words))
				seen[Action(got)] = true
				action, part, _ := strings.Cut(strings.TrimSpace(want), ": ")
				if part, unwanted := strings.CutPrefix(part, "!"); got != action || strings.Contains(fmt.Sprint(why), part) == unwanted {
					t.Errorf("%s:%d: got %s: %v\nwant%s", file, i+1, got, why, want)
				}
			case line != "" && line[0] != '#':
				t.Fatalf("%s:%d: the line has no step", file, i+1)
			}
		}
	}
	for _, a := range []Action{
		Inspect, Examine, AskPeers, AskFounders, ListBackup, Discover, AskToJoin, BeFounder, Restore, Begin, NoteCall, Supersede, GiveUp, DropOrder,
		Claim, Found, Join, Open, Recover, Adopt, Force, Wait, Exit, Serve,
	} {
		if !seen[a] {
			t.Errorf("no script reaches the step %q", a)
		}
	}
}

type script struct {
	t *testing.T
	Facts
}

const ownCluster = 0xc

func url(name string) string { return "http://" + name + ":2380" }
func id(name string) uint64  { return uint64(name[0]) }

func listed(name string) *pb.Member {
	return &pb.Member{ID: id(name), Name: name, PeerURLs: []string{url(name)}}
}

// learn adds facts, and returns the result with its reason.
func (s *script) learn(words []string) (result string, why any) {
	for _, word := range words {
		key, value, _ := strings.Cut(word, "=")
		switch key {
		case "order":
			order := map[string]datadir.Order{"accept": datadir.Accept, "recover": datadir.Recover, "recover-with-loss": datadir.RecoverWithLoss}[value]
			if !s.TakesOrders() {
				return "not taken", nil
			}
			survey := s.Surveys[0]
			s.Heard = Heard{}
			if stake, refusal := s.Judge(order, survey); refusal == nil {
				return "accepted", stake
			} else {
				return "refused", refusal
			}
		case "ended-by":
			if t := s.After(map[string]error{"corruption": drivers.ErrCorrupt, "full-disk": drivers.ErrNoSpace}[value]); t != nil {
				return string(t.To), t
			}
			return "process exits", nil
		}
		s.add(key, value, strings.FieldsFunc(value, func(r rune) bool { return r == ',' }))
	}
	step := Next(&s.Facts)
	if step.Action == Wait {
		s.Heard = Heard{}
	}
	if t, ok := errors.AsType[*Transition](step.Why); ok {
		s.Ended = *t
		return string(step.Action), "again as " + t.To
	}
	if step.Why == nil {
		return string(step.Action), fmt.Sprintf("founder=%t leader=%v member=%x", step.AsFounder, step.LeaderURLs, step.Admission.GetMember())
	}
	return string(step.Action), step.Why
}

func (s *script) add(key, value string, list []string) {
	if flag, ok := map[string]*bool{
		"existing": &s.Existing, "discovers": &s.Discovers, "force": &s.Force, "restore-if-empty": &s.RestoreIfEmpty, "peer-port": &s.HasPeerPort,
		"no-files": &s.NoFiles, "no-member": &s.NoMember, "rejoined": &s.Rejoined, "claimed": &s.Claimed, "changed": &s.Changed,
		"may-found": &s.MayFound, "may-be-empty": &s.MayBeEmpty, "has-backup": &s.HasBackup, "pki": &s.HasPKI, "may-begin": &s.MayBegin,
	}[key]; ok {
		*flag = value != "no"
		s.HasBackup = s.HasBackup || s.RestoreIfEmpty
		return
	}
	switch key {
	case "peers":
		for _, name := range list {
			s.Peers = append(s.Peers, selfmanage.Peer{Name: name, URL: url(name)})
		}
	case "others":
		s.Others = len(list)
	case "dir":
		s.Dir = new(datadir.Contents)
		for _, name := range list {
			s.Dir.Files = append(s.Dir.Files, map[string]datadir.File{
				"database": datadir.Database, "raft": datadir.RaftLog, "removed": datadir.Removed, "superseded": datadir.Superseded,
				"recovering": datadir.Recovering, "forcing": datadir.Forcing, "called": datadir.Called,
			}[name])
		}
		s.HasData = s.Dir.Has(datadir.Database) || s.Dir.Has(datadir.RaftLog)
	case "ended":
		s.Ended = Transition{To: State(value)}
	case "diverged":
		s.Ended = *s.After(drivers.ErrDiverged)
	case "unsaved":
		s.Ended = *s.After(errUnsaved)
	case "advertises":
		s.AdvertisedURLs = []string{url(value)}
	case "loaded": // the members in the database, and perhaps the owner of the Raft log
		s.Store = s.store(list)
	case "unloaded":
		s.Store, s.Claimed = nil, false
	case "remains":
		s.Remains = &selfmanage.Remains{Cluster: ownCluster, End: &peerspb.End{Position: 9}}
	case "doubt":
		s.Remains.Doubt = selfmanage.ErrAhead
	case "kept":
		s.Kept = &Kept{Own: &peerspb.State{Phase: peerspb.State_SUPERSEDED, Cluster: ownCluster}, Wrote: value == "writes"}
	case "admitted":
		s.Admission, s.Ended = &peerspb.Admission{Member: 7}, Transition{}
	case "listened":
		s.Listened, _ = time.ParseDuration(value)
	case "majority-for":
		s.Founders.MajorityFor, _ = time.ParseDuration(value)
	case "caller":
		s.Caller = value
	case "backup":
		s.Backup = map[string]*Backup{
			"none": {}, "unreadable": {Unusable: errors.New("unreadable")}, "growing": {Found: true, InUse: errors.New("growing")}, "quiet": {Found: true},
			"of-cluster": {Found: true, Fellows: []string{"b", "c"}},
		}[value]
	case "survey": // one word for each of the other peers
		s.Surveys = append(s.Surveys, s.survey(list))
	case "founders": // one word for b, c and so on
		s.Founders = founders(list)
	default:
		s.t.Fatalf("the fact %q is not known", key)
	}
}

func (s *script) store(list []string) *StoreInfo {
	store, founders := &StoreInfo{Cluster: ownCluster}, &mvcc.Bootstrap{ClusterID: ownCluster}
	var requests []any
	for _, word := range list {
		switch owner, owns := strings.CutPrefix(word, "raft-of-"); {
		case owns:
			store.HasRaftLog, store.Member = true, id(owner)
		case word == "had-raft":
			store.HadRaftLog = true
		case word == "with-keys":
			requests = append(requests, &pb.PutRequest{Key: []byte("key")})
		default:
			founders.Members = append(founders.Members, listed(word))
		}
	}
	if founders.Members != nil {
		requests = append(requests, founders)
	}
	if store.Index = mvcc.NewIndex(); requests == nil {
		return store
	}
	b, results := mvcc.Evaluate(store.Index, mvcc.Env{}, requests)
	for _, result := range results {
		assert.OK(s.t, result.Err)
	}
	store.Index = b.Index(drivers.End{Position: 1})
	return store
}

func (s *script) survey(words []string) (survey selfmanage.Survey) {
	for _, p := range s.Peers {
		state := &peerspb.State{Phase: peerspb.State_MEMBER, Name: p.Name, PeerUrls: []string{p.URL}, Cluster: ownCluster, Member: id(p.Name)}
		for _, p := range s.Peers {
			state.Members = append(state.Members, &peerspb.Member{Id: id(p.Name), PeerUrls: []string{p.URL}})
		}
		word := "self"
		if p.Name != s.Name {
			word, words = words[0], words[1:]
		}
		switch word {
		case "self":
			if state = nil; s.State() != Recovering {
				state, _ = s.Introduce()
			}
		case "silent":
			state = nil
		case "empty":
			state = &peerspb.State{Phase: peerspb.State_EMPTY}
		case "restarted":
			state = &peerspb.State{Phase: peerspb.State_EMPTY, Nonce: 1}
		case "other-flags":
			state = &peerspb.State{Phase: peerspb.State_EMPTY, Terms: "other"}
		case "leaderless":
		case "follows-b", "follows-c", "follows-x":
			state.Leader = id(strings.TrimPrefix(word, "follows-"))
		case "leads-raised":
			state.Leader, state.Revision = state.Member, 1_000_000_000
		case "leads", "leads-one", "leads-behind":
			state.Leader, state.LacksEnd = state.Member, new(word == "leads-behind")
			if word == "leads-one" {
				state.Wanted = 1
			}
		default:
			s.t.Fatalf("the answer %q is not known", word)
		}
		survey = append(survey, selfmanage.Answer{Peer: p, State: state})
	}
	return survey
}

func founders(words []string) *Founders {
	f := &Founders{Cluster: ownCluster, Self: listed("a")}
	for i := range words {
		f.Others = append(f.Others, listed(string(rune('b'+i))))
	}
	for i, word := range words {
		a := Answer{Member: f.Others[i], Silence: "down"}
		view := func(self ...*pb.Member) *peer.ClusterView {
			return &peer.ClusterView{Cluster: ownCluster, Members: slices.Concat(f.Others, self)}
		}
		switch own := f.Self.PeerURLs; word {
		case "vacant":
			a.Vacant = []Vacant{{a.ID, ownCluster}}
		case "other-token":
			a.Vacant = []Vacant{{a.ID, ownCluster + 1}}
		case "founding":
			a.View = &peer.ClusterView{Cluster: ownCluster}
		case "lists-a":
			a.View = view(listed("a"))
		case "lacks-a":
			a.View = view()
		case "expects-a":
			a.View = view(&pb.Member{ID: 0xa1, PeerURLs: own})
		case "expects-older-a":
			a.View = view(&pb.Member{ID: 0xa0, PeerURLs: own})
		case "has-seen-a":
			a.View = view(&pb.Member{ID: f.Self.ID, PeerURLs: own, ClientURLs: own})
		}
		f.Answers = append(f.Answers, a)
	}
	return f
}
