package oldcopy

import (
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// TestScripts runs the files in testdata. A line "== title" begins with the member a of a pair with b. It has no pact, revision 10,
// two changes of members, and its configuration since index 20. Each other line has facts that the member learns. They may be followed
// by "=>" and the step that must follow. After a colon comes a part of the verdict.
//
// A line that begins with PACT/NUMBER adds a record. It names the member's first stage, apart from the words that follow.
// A line that begins with "b:" has the partner's answer.
func TestScripts(t *testing.T) {
	files, _ := filepath.Glob("testdata/*.txt")
	seen := map[Step]bool{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		assert.OK(t, err)
		var s *script
		for i, line := range strings.Split(string(text), "\n") {
			words, want, asks := strings.Cut(line, "=>")
			switch {
			case strings.HasPrefix(line, "=="):
				s = &script{t: t, witness: map[string]*Pact{}, Facts: Facts{Member: firstMember()}}
			case line != "" && line[0] != '#':
				s.learn(strings.Fields(words))
			}
			if !asks {
				continue
			}
			v := Judge(s.Facts)
			seen[v.Next] = true
			step, part, _ := strings.Cut(strings.TrimSpace(want), ": ")
			if got := describe(v); string(v.Next) != step || !strings.Contains(got, part) {
				t.Errorf("%s:%d: got %s: %s\nwant%s", file, i+1, v.Next, got, want)
			}
		}
	}
	for _, step := range []Step{Serve, Stop, ReadOwn, List, ListAll, CatchUp, AskPartner} {
		if !seen[step] {
			t.Errorf("no script reaches the step %q", step)
		}
	}
}

func describe(v Answer) string {
	return v.Why + " presumed=" + string(v.Presumed) + "; ends=" + strings.Join(v.End, ",") + "; exempt=" + v.Exempt + ";"
}

type script struct {
	t       *testing.T
	witness map[string]*Pact
	Facts
}

func written(root uint64, revision int64) *lineage.Lineage {
	l := *new(lineage.Lineage).Begin(root, 1)
	l.Tally.Revision = revision
	return &l
}

func firstMember() Member {
	return Member{Lineage: written(1, 10), Revision: 10, Changes: 2, Voters: 2, Voting: true, Others: []uint64{'b'}, Since: 20}
}

func (s *script) learn(words []string) {
	if len(words) == 0 {
		return
	}
	other := firstMember()
	switch id, number, isRecord := strings.Cut(words[0], "/"); {
	case isRecord:
		s.addRecord(id, number, &other, s.change(&other, words[1:], "0.4", "0.5"))
	case words[0] == "b:":
		rest := s.change(&other, words[1:], "with-third")
		s.Partner = &Side{ID: 'b', Name: "b", Pact: other.Pact, WithThird: len(rest) > 0, Solo: other.solo(), Lineage: other.Lineage}
	default:
		for _, word := range s.change(&s.Member, words, "starts", "starts-paired", "read-own", "list", "list-all", "exempt", "catch-up") {
			s.carryOut(word)
		}
	}
}

func (s *script) carryOut(word string) {
	switch word {
	case "starts":
		s.Starting = true
	case "starts-paired":
		s.StartedWith = s.Member.Pact.ID
	case "read-own":
		s.Own = *s.pact(s.Member.Pact.ID)
	case "exempt":
		s.Exempt = s.Member.Pact.ID
	case "list", "list-all":
		s.Pacts, s.Listed, s.Complete = nil, true, word == "list-all"
		for _, p := range s.witness {
			s.Pacts = append(s.Pacts, *p)
		}
	case "catch-up":
		s.Current = true
	}
}

func (s *script) pact(id string) *Pact {
	if s.witness[id] == nil {
		s.witness[id] = &Pact{ID: id}
	}
	return s.witness[id]
}

func (s *script) addRecord(id, number string, writer *Member, release []string) {
	p, stage := s.pact(id), writer.Stage()
	switch {
	case slices.Contains(release, "0.4"):
		stage = Stage{}
	case slices.Contains(release, "0.5"):
		stage.Ordered, stage.Index, stage.Remembers = false, 0, nil
	}
	switch number {
	case "1":
		p.Known, p.Begin = true, stage
	case "2":
		p.Claimed, p.Claimant, p.Token, p.Claim = true, "b", writer.Pact.Token, stage
	default:
		p.Ended, p.End = true, stage
	}
}

// change applies words to a member, and returns those among them that are listed as others.
func (s *script) change(m *Member, words []string, others ...string) (rest []string) {
	for _, word := range words {
		key, value, _ := strings.Cut(word, "=")
		n, _ := strconv.ParseInt(value, 10, 64)
		switch key {
		case "voters":
			m.Voters = int(n)
		case "single":
			m.Voters, m.Others = 1, nil
		case "since":
			m.Since = uint64(n)
		case "changes":
			m.Changes = int(n)
		case "writes":
			m.Lineage, m.Revision = written(m.Lineage.Point().Root, n), n
		case "no-writes":
			m.Lineage, m.Revision = new(lineage.Lineage), 1
		case "other-store":
			m.Lineage = written(2, m.Revision)
		case "restored":
			m.Lineage = m.Lineage.Restore(m.Revision)
		case "raised":
			m.Revision += 1e9
		case "forced", "recovered":
			m.Forks = append(m.Forks, Fork{ID: uint64(n), Recovery: key == "recovered"})
		case "overrules":
			m.Forks[len(m.Forks)-1].Overrules = []uint64{uint64(n)}
		case "pact":
			m.Pact = LastPact{ID: value, Partner: 'b', Index: 21, Held: true}
		case "index":
			m.Pact.Index = uint64(n)
		case "token":
			m.Pact.Token = value
		case "given-up":
			m.Pact.Held = false
		default:
			if rest = append(rest, word); !slices.Contains(others, word) {
				s.t.Fatalf("unknown word %q", word)
			}
		}
	}
	return rest
}
