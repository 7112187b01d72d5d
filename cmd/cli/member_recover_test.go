package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// staleSurvivor returns a cluster whose third member has stopped after the key "first". The other two have written "later", at the
// returned revision, and still run.
func staleSurvivor(t *testing.T, flags ...string) (*nt.Site, int64) {
	s := nt.NewSite(t, 3, flags...).Found()
	s.Put(0, "first")
	s.WantKeys("first", 2)
	s.Stop(2)
	return s, s.Put(0, "later")
}

func loseMajority(s *nt.Site) {
	s.Empty(0, 1)
	s.Start(s.All()...)
}

// refusal repeats "member recover" on the third server until its error has all the texts. The command must not succeed.
func refusal(t *testing.T, s *nt.Site, texts ...string) (stderr string) {
	t.Helper()
	s.AwaitOrders(2)
	await.Success(t, "the refusal", func(context.Context) error {
		o := run(t, nil, "member", "recover", "--data-dir="+s.Dir[2])
		if stderr = o.stderr; o.code != 1 {
			return await.GiveUp(fmt.Errorf("got %+v", o))
		}
		if !hasAll(stderr, texts...) {
			return errors.New(stderr)
		}
		return nil
	})
	return stderr
}

func recovers(t *testing.T, s *nt.Site, flags ...string) {
	t.Helper()
	s.AwaitOrders(2)
	await.Success(t, "the recovery", func(context.Context) error {
		if o := run(t, nil, append([]string{"member", "recover", "--data-dir=" + s.Dir[2]}, flags...)...); o.code != 0 {
			return errors.New(o.stderr)
		}
		return nil
	})
}

// planOf waits until keelson status shows a condition on a server, with a plan that fits.
func planOf(t *testing.T, s *nt.Site, i int, name condition.Name, fits func(remedy.Plan) bool) (plan remedy.Plan) {
	t.Helper()
	await.Success(t, "the plan of "+string(name), func(context.Context) error {
		o := run(t, nil, "status", "-w", "json", "--endpoints="+s.Clients[i])
		var status struct {
			Conditions []struct {
				Name condition.Name
				Plan remedy.Plan
			}
		}
		_ = json.Unmarshal([]byte(o.stdout), &status) // the error below has the output
		for _, c := range status.Conditions {
			if plan = c.Plan; c.Name == name && fits(plan) {
				return nil
			}
		}
		return errors.New(o.stdout + o.stderr)
	})
	return plan
}

// handsOn returns what an operator can do to the servers of a site.
func handsOn(t *testing.T, s *nt.Site) operator.Hands {
	on := func(do func(...int)) operator.Hand {
		return func(_ remedy.Step, machine string) { do(slices.Index(s.Names, machine)) }
	}
	return operator.Hands{
		remedy.ActionStop: on(s.Stop), remedy.ActionStart: on(s.Start), remedy.ActionMoveAway: on(s.Empty),
		remedy.ActionRun: func(step remedy.Step, _ string) {
			if o := run(t, nil, step.Words[1:]...); o.code != 0 {
				t.Fatalf("%v: got %+v", step.Words, o)
			}
		},
	}
}

// restoresBackup follows the first way of newer_backup on the third server, once the other two have answered.
func restoresBackup(t *testing.T, s *nt.Site) {
	t.Helper()
	plan := planOf(t, s, 2, condition.NewerBackup, func(p remedy.Plan) bool { return p[0].Steps[0].Action == remedy.ActionStop })
	operator.Follow(t, condition.NewerBackup, plan[0], handsOn(t, s))
	s.WantKeys("first later", s.All()...)
	s.AwaitCondition(condition.NewerBackup, 0, s.All()...)
}

func continuousIn(place string) []string {
	return []string{"--backup-to=" + place, "--backup-continuous=10ms"}
}

func TestStatusAfterRecover(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	s, _ := staleSurvivor(t)
	expectOutput(t, 0, "check --data-dir="+s.Dir[2], "Raft log may have writes after revision")
	s.Empty(0, 1)
	s.Start(2)
	recovers(t, s)
	awaitStatus := func(text string, want bool) {
		await.Until(t, text, func() bool {
			o := run(t, nil, "status", "--endpoints="+s.Clients[2])
			return strings.Contains(o.stdout, "The store has") && strings.Contains(o.stdout, text) == want
		})
	}
	awaitStatus("only 1 of its 3 members", true)
	// The member cannot know that the others are empty. On their old data they could elect a leader of their own.
	starts := func(p remedy.Plan) bool { return len(p) > 0 && p[0].Steps[0].Action == remedy.ActionStart }
	if way, sure := planOf(t, s, 2, condition.MemberAway, starts).Sure(); sure {
		t.Errorf("the recovered member advises %v", way)
	}
	s.Start(0, 1)
	awaitStatus("member_away", false)
}

func TestRecoverPrefersNewerBackup(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	nt.Together(t, map[string]func(*testing.T){
		"continuous": func(t *testing.T) {
			place := t.TempDir()
			s, revision := staleSurvivor(t, continuousIn(place)...)
			nt.AwaitBackup(t, place, revision)
			loseMajority(s)
			refusal(t, s, fmt.Sprint("has revision ", revision), "--accept-loss")
			s.AwaitCondition(condition.NewerBackup, 1, 2)
			s.AwaitLog(0, "The backup is newer than every member that responds") // an empty server gives the same advice
			s.NeverLogged("has the newest data", s.All()...)
			restoresBackup(t, s)
		},
		"--restore-if-empty": func(t *testing.T) {
			place := t.TempDir()
			s, revision := staleSurvivor(t, nt.RestoreIfEmptyFlags(place)...)
			nt.AwaitBackup(t, place, revision)
			loseMajority(s)
			refusal(t, s, "they restore it")
			restoresBackup(t, s)
		},
		"snapshot": func(t *testing.T) {
			place := t.TempDir()
			s, revision := staleSurvivor(t, "--backup-to="+place, "--backup-schedule=@yearly")
			snapshot := saveInto(t, s, place, revision)
			loseMajority(s)
			refusal(t, s, snapshot, "--accept-loss")
			restoresBackup(t, s)
		},
		"the loss is accepted": func(t *testing.T) {
			place := t.TempDir()
			s, revision := staleSurvivor(t, continuousIn(place)...)
			nt.AwaitBackup(t, place, revision)
			loseMajority(s)
			recovers(t, s, "--accept-loss")
			s.WantKeys("first", s.All()...)
			// The order gives up nothing in the backup. That takes a command of its own, which the server names.
			s.AwaitCondition(condition.BuriedWrites, 1, 2)
			s.AwaitLog(2, "keelson backup accept")
			accept := regexp.MustCompile(`keelson (backup accept .*?--timeline=[\w-]+)`).FindStringSubmatch(s.Logs[2].String())
			if o := run(t, nil, strings.Fields(accept[1])...); o.code != 0 {
				t.Errorf("keelson %s: got %+v", accept[1], o)
			}
		},
		"unreadable": func(t *testing.T) {
			mount := t.TempDir()
			s, _ := staleSurvivor(t, continuousIn(filepath.Join(mount, "backups"))...)
			s.Stop(0, 1)
			assert.OK(t, os.RemoveAll(mount))
			loseMajority(s)
			refusal(t, s, "it cannot be read", "--accept-loss")
		},
		"not newer": func(t *testing.T) {
			place := t.TempDir()
			s := nt.NewSite(t, 3, continuousIn(place)...).Found()
			revision := s.Put(0, "first")
			nt.AwaitBackup(t, place, revision)
			s.WantKeys("first", 2)
			assert.OK(t, os.WriteFile(filepath.Join(place, destination.Snapshot{Cluster: 1, Revision: 1000}.Name()), nil, 0o600)) // of another cluster
			s.Stop(s.All()...)
			loseMajority(s)
			recovers(t, s)
			s.WantKeys("first", s.All()...)
			nt.AwaitBackup(t, place, s.Put(2, "next"))
			s.NeverLogged("condition=buried", s.All()...)
		},
	})
}

// saveInto saves a snapshot under the name that a scheduled backup would have.
func saveInto(t *testing.T, s *nt.Site, place string, revision int64) string {
	var cluster uint64
	_, err := fmt.Sscanf(regexp.MustCompile(`cluster_id=(\w+)`).FindStringSubmatch(s.Logs[0].String())[1], "%x", &cluster)
	assert.OK(t, err)
	path := filepath.Join(place, destination.Snapshot{Cluster: cluster, Revision: revision}.Name())
	if o := run(t, nil, "snapshot", "save", path, "--endpoints="+s.Clients[0]); o.code != 0 {
		t.Fatalf("got %+v", o)
	}
	return path
}

func TestMemberAccept(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	s := nt.NewSite(t, 3).Found()
	s.Stop(2)
	s.Put(0, "old")
	s.Stop(0, 1)
	s.Start(2)
	recovers(t, s)
	s.Put(2, "new")
	s.Start(0)
	s.AwaitCondition(condition.Superseded, 1, 0)
	if o := run(t, nil, "member", "accept", "--data-dir="+s.Dir[1], "--timeout=1ms"); o.code != 1 || !hasAll(o.stderr, "nothing has changed", "superseded") {
		t.Errorf("on a stopped server: got %+v", o)
	}
	if o := run(t, nil, "member", "accept", "--data-dir="+s.Dir[0]); o.code != 0 || !strings.Contains(o.stdout, "member.removed") {
		t.Fatalf("got %+v", o)
	}
	s.WantKeys("new", 0)
	if _, err := os.Stat(filepath.Join(s.Dir[0], "member.removed", "keelson.db")); err != nil {
		t.Error(err)
	}
}
