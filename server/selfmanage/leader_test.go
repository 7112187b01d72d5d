package selfmanage

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func peerOf(name rune) Peer { return Peer{Name: string(name), URL: fmt.Sprintf("http://%c:1", name)} }

func peersOf(names string) (all Peers) {
	for _, name := range names {
		all = append(all, peerOf(name))
	}
	return all
}

// viewOf builds a view from words such as "b", "c-" (not connected), "d?" (learner), "d?+" (caught up) and "d?-!" (away).
// "b~" has another URL than in the list, and "b*" has another name. The first member leads.
func viewOf(peers string, wanted int, members string) *View {
	v := &View{Peers: peersOf(peers), Wanted: wanted, Self: uint64(members[0])}
	for word := range strings.FieldsSeq(members) {
		p, has := peerOf(rune(word[0])), func(mark string) bool { return strings.Contains(word, mark) }
		if has("~") {
			p.URL += "0"
		}
		if has("*") {
			p.Name = "old-" + p.Name
		}
		v.Members = append(v.Members, Member{
			ID: uint64(word[0]), Name: p.Name, URLs: []string{p.URL}, Learner: has("?"), Connected: !has("-"), Away: has("!"), CaughtUp: has("+") || !has("?"),
		})
	}
	return v
}

func TestAdmit(t *testing.T) {
	for _, c := range []struct {
		peers         string
		wanted        int
		members, want string
		joins         rune
		rank          int
	}{
		{"abc", 3, "a", "add", 'b', 1},
		{"a", 3, "a b", "add", 'c', 2}, // the leader has not been restarted with the longer list
		{"a", 3, "a b c", "has its 3 members", 'd', 2},
		{"abcd", 3, "a b", "resize 4", 'd', 3},
		{"abcd", 3, "a b", "resize 4", 'd', 2},
		{"abc", 3, "a b", "same --peers", 'd', 2},
		{"abc", 3, "a b c-", "remove c", 'c', 2},
		{"abc", 3, "a b c", "still runs", 'c', 2},
		{"abc", 3, "a b c-~", "remove c", 'c', 2},
		{"abc", 3, "a b c-*", "remove old-c", 'c', 2},
		{"abc", 3, "a b- c-", "would lose quorum", 'c', 2},
		{"ab", 2, "a b-", "would lose quorum", 'b', 1},
		{"abcde", 5, "a b c d- e-", "remove d", 'd', 3},
		{"abcde", 5, "a b c d? e-", "one at a time", 'e', 4},
		{"abc", 3, "a b?-", "one at a time", 'c', 2},
		{"abc", 3, "a b?-!", "remove b", 'c', 2},
		{"abc", 3, "a b?-", "remove b", 'b', 1},
		{"abc", 1, "b a- c", "remove a", 'a', 0}, // extra members leave room
		{"abc", 1, "b", "add", 'a', 0},
		{"abd", 3, "a b c-", "add", 'd', 2},
	} {
		got := "add"
		if m, err := viewOf(c.peers, c.wanted, c.members).Admit(peerOf(c.joins), c.rank); err != nil {
			got = err.Error()
		} else if m != nil {
			got = "remove " + m.Name
		}
		if short := c.want == "add" || strings.HasPrefix(c.want, "remove"); short && got != c.want || !strings.Contains(got, c.want) {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestRefusalOfAnInvitedMachineNamesNoFlag(t *testing.T) {
	v := viewOf("abcd", 3, "a b c")
	v.ByInvitation = true
	_, err := v.Admit(peerOf('d'), 3)
	assert.Fails(t, err, "d gets no vote yet: if this persists, check the machines")
}

func TestNext(t *testing.T) {
	for _, c := range []struct {
		peers    string
		wanted   int
		members  string
		action   Action
		who      string
		obstacle string
	}{
		{"abc", 3, "a b c", 0, "", ""},
		{"abc", 3, "a b c-!", 0, "", ""}, // silence is no leaving
		{"a", 3, "a b c", 0, "", ""},     // nor is a shorter list
		{"abc", 3, "a~ b* c", 0, "", ""}, // nor is a new URL or a new name
		{"abc", 3, "a b?", 0, "", ""},
		{"abc", 3, "a b?+-", 0, "", ""},
		{"abc", 3, "a b?+", Promote, "b", ""},
		{"abc", 1, "a b c?+", Remove, "c", ""},
		{"abcde", 3, "a b c d e", Remove, "e", ""},
		{"abced", 3, "a b c d e", Remove, "d", ""},
		{"abcde", 3, "a b c d- e", Remove, "d", ""},
		{"abcde", 3, "e a- b c d", HandOver, "b", ""},
		{"abc", 1, "a b-", 0, "", "Start these members: b"},
		{"abc", 2, "a b- c", 0, "", "Start these members: b"},
		{"abc", 1, "b a- c", 0, "", "no wanted member"},
		{"abd", 3, "a b c-", 0, "", "until these have joined: d"},
		{"abd", 3, "a b c- d", Remove, "c", ""},
		{"a", 3, "a b c d", 0, "", "shorter than the wanted size"},
	} {
		v := viewOf(c.peers, c.wanted, c.members)
		step, err := v.Next()
		if step.Action != c.action || step.Member.Name != c.who || (err == nil) != (c.obstacle == "") || !strings.Contains(fmt.Sprint(err), c.obstacle) {
			t.Errorf("%+v: got %+v, %v", c, step, err)
		}
		if shrunk := c.obstacle == "" && c.action != Remove && c.action != HandOver; v.Size().Shrunk() != shrunk {
			t.Errorf("%+v: got %+v", c, v.Size())
		}
	}
}

func TestFoundingEndsWithAllVoters(t *testing.T) {
	for members, want := range map[string]Action{"a": 0, "a b c?": 0, "a b d": Remove, "a b c": Open} {
		v := viewOf("abcd", 3, members)
		v.Founding = true
		if step, _ := v.Next(); step.Action != want {
			t.Errorf("%s: got %+v, want action %d", members, step, want)
		}
	}
}

// From any state with a connected majority, the rules reach exactly the wanted members, and keep that majority on the way. A member that
// is not connected has lost its disk.
func TestConverges(t *testing.T) {
	const names = "abcde"
	hasMajority := func(v *View) bool {
		return 2*len(filter(v.Members, func(m Member) bool { return votes(m) && m.Connected })) > len(filter(v.Members, votes))
	}
	tried := 0
	for seed := range uint64(600) {
		rng := rand.New(rand.NewPCG(seed, 33))
		var words []string
		for _, i := range rng.Perm(len(names))[:1+rng.IntN(len(names))] {
			words = append(words, names[i:i+1]+[]string{"", "", "-"}[rng.IntN(min(len(words)+2, 3))])
		}
		v := viewOf(names, 1+rng.IntN(len(names)), strings.Join(words, " "))
		if !hasMajority(v) {
			continue
		}
		tried++
		remove := func(gone Member) { v.Members = filter(v.Members, func(m Member) bool { return m.ID != gone.ID }) }
		for id := range uint64(400) {
			if rank := rng.IntN(2 * len(names)); rank < len(names) {
				switch old, err := v.Admit(v.Peers[rank], rank); {
				case err != nil:
				case old != nil:
					remove(*old)
				default:
					p := v.Peers[rank]
					v.Members = append(v.Members, Member{ID: 1000 + id, Name: p.Name, URLs: []string{p.URL}, Learner: true, Connected: true, CaughtUp: true})
				}
			} else {
				switch step, _ := v.Next(); step.Action {
				case Promote:
					v.Members[slices.IndexFunc(v.Members, func(m Member) bool { return m.ID == step.Member.ID })].Learner = false
				case Remove:
					remove(step.Member)
				case HandOver:
					v.Self = step.Member.ID
				}
			}
			if !hasMajority(v) || len(v.Members)-len(filter(v.Members, votes)) > 1 {
				t.Fatalf("seed %d, from %v: would lose quorum, or two learners: %+v", seed, words, v)
			}
		}
		if s := v.Size(); !s.Shrunk() || len(s.Missing) > 0 || len(filter(v.Members, func(m Member) bool { return !m.Connected })) > 0 {
			t.Fatalf("seed %d, from %v: stuck at %+v", seed, words, v)
		}
	}
	if tried < 200 {
		t.Errorf("only %d states had a majority", tried)
	}
}
