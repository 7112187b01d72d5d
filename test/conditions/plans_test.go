package conditions

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// situation is a store that has a condition.
type situation struct {
	*server
	// way is the index of the way that fits the situation.
	way int
	// byHand repairs a fault for which the status has no way, and only says what to find out or which command shows more.
	byHand func()
	// hands are the operator's abilities beyond those of everyHand.
	hands operator.Hands
	// choices has the operator's value for each word in capitals, such as DIR.
	choices map[string]string
	// keepsKeys is set if the loss that the way names is not that of a key.
	keepsKeys bool
	// waits is set if the server has no client port, so that top has nothing to show.
	waits bool
	// keeps is a key that the store must have afterwards, or "".
	keeps string
}

// situations has the ways to bring about each condition. The files of this package fill it.
var situations = map[condition.Name][]func(*testing.T) situation{}

// bringsAbout adds to situations.
func bringsAbout(name condition.Name, all ...func(*testing.T) situation) bool {
	situations[name] = append(situations[name], all...)
	return true
}

func TestEveryPlan(t *testing.T) {
	t.Parallel()
	for name, all := range situations {
		for i, arrange := range all {
			t.Run(fmt.Sprintf("%s/%d", name, i), func(t *testing.T) {
				t.Parallel()
				arrange(t).isCured(name)
			})
		}
	}
}

// isCured follows the plan. Afterwards the store must be well, and must have its keys unless the plan has named a loss.
func (s situation) isCured(name condition.Name) {
	s.t.Helper()
	if s.waits {
		s.awaitStatus(func(st status) bool { return st.has(name) })
		s.awaitMetric(name, 1)
		s.wantInReport(string(name))
	} else {
		s.shows(name)
	}
	plan := s.awaitStatus(func(st status) bool { return st.has(name) }).find(name).Plan
	if s.way >= len(plan) {
		s.t.Fatalf("the plan has no way %d: %v", s.way, plan)
	}
	before, way := s.revisions(), plan[s.way]
	hands := s.everyHand()
	maps.Copy(hands, s.hands)
	if s.byHand != nil {
		hands = operator.Hands{
			remedy.ActionQuote: func(remedy.Step, string) { s.byHand() },
			remedy.ActionRun: func(look remedy.Step, _ string) {
				paste(s.t, look.Words.String()+" || test $? = 1") // a look may find something missing
				s.byHand()
			},
		}
	}
	operator.Follow(s.t, name, way, hands)
	s.ends(name)
	s.awaitStatus(status.sound)
	after := s.revisions()
	for key, revision := range before {
		if after[key] < revision && (way.Loses == "" || s.keepsKeys) {
			s.t.Errorf("the key %q of revision %d is lost, and the plan has named no loss: %v", key, revision, remedy.Plan{way})
		}
	}
	if s.keeps != "" {
		s.wantKey(s.keeps)
	}
	s.put("k", 1)
}

// revisions returns the last revision of each key. It returns nothing if the server cannot be read.
func (s *server) revisions() map[string]int64 {
	all := map[string]int64{}
	everything := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true, Serializable: true}
	resp, _ := pb.NewKVClient(s.conn).Range(await.Context(s.t), everything)
	for _, kv := range resp.GetKvs() {
		all[string(kv.Key)] = kv.ModRevision
	}
	return all
}

// everyHand returns what an operator can do to any server: run commands, change flags, start and stop.
func (s situation) everyHand() operator.Hands {
	each := func(do func(*server, remedy.Step)) operator.Hand {
		return func(step remedy.Step, machine string) {
			for _, named := range s.named(machine) {
				do(named, step)
			}
		}
	}
	restart := func(named *server, _ remedy.Step) { named.startAs(named.Syntax, named.Flags...) }
	unset := func(named *server, step remedy.Step) {
		named.Flags = slices.DeleteFunc(slices.Clone(named.Flags), func(flag string) bool { return strings.HasPrefix(flag+"=", "--"+step.Target+"=") })
	}
	return operator.Hands{
		remedy.ActionRun: func(step remedy.Step, _ string) {
			if step.Connects { // a restart may have come before
				s.ready()
			}
			words := slices.Clone(step.Words)
			for i := range words {
				words[i] = s.choose(words[i])
			}
			paste(s.t, words.String())
		},
		remedy.ActionStart: each(func(named *server, step remedy.Step) {
			if named.Running() {
				s.t.Fatalf("the plan says to start %s, which runs", named.Name)
			}
			restart(named, step)
		}),
		remedy.ActionRestart: each(restart),
		remedy.ActionStop:    each(func(named *server, _ remedy.Step) { named.stop() }),
		remedy.ActionUnset:   each(unset),
		remedy.ActionSet: each(func(named *server, step remedy.Step) {
			unset(named, step)
			named.Flags = append(named.Flags, "--"+step.Target+"="+s.choose(step.Value))
		}),
	}
}

// choose replaces a word in capitals, also as the value of a flag.
func (s situation) choose(word string) string {
	if flag, value, ok := strings.Cut(word, "="); ok && s.choices[value] != "" {
		return flag + "=" + s.choices[value]
	}
	return cmp.Or(s.choices[word], word)
}

// named returns the servers that a step means.
func (s *server) named(machine string) []*server {
	all := s.fellows
	if len(all) == 0 {
		all = []*server{s}
	}
	if machine == remedy.AllServers {
		return all
	}
	i := slices.IndexFunc(all, func(other *server) bool { return other.Name == machine })
	if i < 0 {
		s.t.Fatalf("the plan names the machine %q, which does not exist", machine)
	}
	return all[i : i+1]
}
