package conditions

import (
	"context"
	"fmt"
	"maps"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// The files ways_*_test.go follow the further ways of plans, above all those that move or give up data. Each case makes the "if" of one
// way true, and names the keys that the store must have afterwards.

// ways has those cases.
var ways = map[string]func(*testing.T){}

// followed adds to ways.
func followed(cases map[string]func(*testing.T)) bool {
	maps.Copy(ways, cases)
	return true
}

func TestFurtherWays(t *testing.T) {
	t.Parallel()
	for name, try := range ways {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			try(t)
		})
	}
}

// reader is an operator who chooses a way by its "if".
type reader struct {
	situation
	workDir string
}

// operate returns an operator at this server. choices has pairs of a word in capitals and its value.
func (s *server) operate(choices ...string) reader {
	r := reader{situation{server: s, hands: s.byHand(), choices: map[string]string{}}, s.t.TempDir()}
	for pair := range slices.Chunk(choices, 2) {
		r.choices[pair[0]] = pair[1]
	}
	r.hands[remedy.ActionRun] = r.runStep
	return r
}

// with adds a hand.
func (r reader) with(action remedy.Action, hand operator.Hand) reader {
	r.hands[action] = hand
	return r
}

// takes waits for a way whose text has the words, and follows it. Without words it takes the first way.
func (r reader) takes(name condition.Name, words string) {
	r.t.Helper()
	fits := func(way remedy.Way) bool { return strings.Contains(remedy.Plan{way}.String(), words) }
	plan := r.awaitStatus(func(st status) bool { return st.has(name) && slices.ContainsFunc(st.find(name).Plan, fits) }).find(name).Plan
	hands := r.everyHand()
	maps.Copy(hands, r.hands)
	operator.Follow(r.t, name, plan[slices.IndexFunc(plan, fits)], hands)
}

var printedRevision = regexp.MustCompile(`--new-revision=(\d+)`)

// runStep repeats only the commands for members, which refuse until the server has heard from its peers or has given up on them.
func (r reader) runStep(step remedy.Step, machine string) {
	if step.Words[0] == "etcdctl" { // these tests have none
		assert.Equal(r.t, step.Words[:3].String(), "etcdctl alarm disarm")
		r.disarm()
		return
	}
	at := r.server
	if machine != "" {
		at = r.named(machine)[0]
	}
	var args []string
	for _, word := range step.Words[1:] {
		switch { // all servers of the tests share one machine, so --local would find several
		case word == "--data-dir=DIR", word == "--local" && slices.Contains([]string{"recover", "accept"}, step.Words[2]):
			word = "--data-dir=" + at.DataDir
		case word == "--local" && step.Words[1] == "restore":
			r.t.Fatalf("%s is for an installed server, and this one has flags", step.Words)
		case word == "--local":
			word = "--endpoints=" + at.Endpoint
		}
		args = append(args, r.choose(word))
	}
	await.Success(r.t, step.Words.String(), func(ctx context.Context) error {
		cmd := exec.CommandContext(ctx, launch.Binary(r.t, keelson), args...)
		cmd.Dir = r.workDir
		out, err := cmd.CombinedOutput()
		if args[0] == "repair" && strings.Contains(string(out), "To repair, run the same command with --apply") {
			return nil // its exit code says that there is damage
		}
		if err != nil && args[0] != "member" {
			r.t.Fatalf("%v: %v\n%s", args, err, out)
		}
		if err != nil {
			wait.Sleep(ctx, betweenCommands)
			return fmt.Errorf("%w: %s", err, out)
		}
		if found := printedRevision.FindSubmatch(out); found != nil {
			r.choices["REVISION"] = string(found[1])
		}
		return nil
	})
}

// isWellWith waits until the store is well. It must have exactly these keys, and take a write.
func (s *server) isWellWith(keys ...string) {
	s.t.Helper()
	s.ready().awaitStatus(status.sound)
	slices.Sort(keys)
	assert.Equal(s.t, strings.Join(slices.Sorted(maps.Keys(s.ready().revisions())), " "), strings.Join(keys, " "))
	s.put("afterwards", 1)
}
