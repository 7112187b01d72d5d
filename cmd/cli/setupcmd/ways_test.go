package setupcmd_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// machines are those of one cluster, each set up with --dir.
type machines []*machine

// newPair returns two well members with a greeting.
func newPair(t *testing.T) machines {
	a, b := inDir(t, "a"), inDir(t, "b")
	a.init("--witness", t.TempDir()).want(t, 0)
	a.serve()
	a.client("put", "greeting", "hello")
	b.join(a.invite()).want(t, 0)
	b.serve()
	b.wantGreeting()
	a.client("status")
	return machines{a, b}
}

// way waits until the machine's status has a way whose text has all the phrases.
func (m *machine) way(name condition.Name, phrases ...string) (way remedy.Way) {
	m.t.Helper()
	fits := func(w remedy.Way) bool {
		text := remedy.Plan{w}.String()
		return !slices.ContainsFunc(phrases, func(phrase string) bool { return !strings.Contains(text, phrase) })
	}
	await.Success(m.t, fmt.Sprintf("a way of %s with %q", name, phrases), func(context.Context) error {
		var status struct{ Conditions []condition.Condition }
		out := m.call("status", "--json")
		_ = json.Unmarshal([]byte(out.stdout), &status) // the error below has the text
		for _, c := range status.Conditions {
			if i := slices.IndexFunc(c.Plan, fits); c.Name == name && i >= 0 {
				way = c.Plan[i]
				return nil
			}
		}
		time.Sleep(statusPause)
		return errors.New(out.stdout + out.stderr)
	})
	return way
}

// statusPause slows the polling of keelson status, which opens many connections.
const statusPause = 500 * time.Millisecond

func (all machines) named(name string) *machine {
	i := slices.IndexFunc(all, func(m *machine) bool { return m.name == name || name == "" })
	if i < 0 {
		all[0].t.Fatalf("the plan names the machine %q, which does not exist", name)
	}
	return all[i]
}

// take follows the way of the first machine's status that has the words.
func (all machines) take(name condition.Name, words string) {
	t := all[0].t
	t.Helper()
	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	operator.Follow(t, name, all[0].way(name, words), operator.Hands{
		remedy.ActionStop:  func(_ remedy.Step, on string) { all.named(on).stop() },
		remedy.ActionStart: func(_ remedy.Step, on string) { all.named(on).serve() },
		remedy.ActionRun: func(step remedy.Step, on string) {
			m := all.named(on)
			args := strings.Fields(strings.NewReplacer("=DIR", "="+m.settings, "snapshot.db", snapshot).Replace(step.Words[1:].String()))
			if args[len(args)-1] == "--local" { // all servers of the test share one process
				m.client(args[:len(args)-1]...)
			} else {
				m.insist(func() output { return m.run(append(args, "--yes")...) })
			}
		},
	})
}

func TestNoMemberIsHealthyAfterInit(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	all := newPair(t)
	assert.OK(t, os.Remove(datadir.Database.In(all[0].state+"/data")))
	all.take(condition.StorageFailing, "the healthy members are too few for a quorum")
	all[1].wantGreeting()
	all[0].client("status")
}

func TestLostMachineIsEvicted(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	all := newPair(t)
	all[1].stop()
	all.take(condition.MemberAway, "b is lost for good")
	all[0].wantGreeting()
	all[0].client("put", "greeting", "again")
	await.Until(t, "the end of member_away", func() bool {
		out := all[0].call("status", "--json").stdout
		return strings.Contains(out, `"members"`) && !strings.Contains(out, string(condition.MemberAway))
	})
}
