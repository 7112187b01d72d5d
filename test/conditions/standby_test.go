package conditions

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// following returns a standby that has a whole copy, and its source.
func following(t *testing.T, flags ...string) (s, source *server) {
	source = serve(t)
	source.put("k", 1)
	s = serve(t, append(flags, "--standby-of="+source.URL())...)
	s.awaitStatus(func(st status) bool { return st.has(condition.Standby) })
	return s, source
}

func (s *server) cutOver(flags ...string) {
	s.t.Helper()
	s.await("the cutover", func(context.Context) error {
		if out, code := s.run(append([]string{"cutover", "--yes", "--ignore-clients", "--max-pause=30s"}, flags...)...); code != 0 {
			return errors.New(out)
		}
		return nil
	})
}

// disarm lifts all fences, as etcdctl alarm disarm does.
func (s *server) disarm() {
	s.t.Helper()
	maintenance := pb.NewMaintenanceClient(s.conn)
	list, err := maintenance.Alarm(await.Context(s.t), &pb.AlarmRequest{})
	assert.OK(s.t, err)
	for _, a := range list.Alarms {
		_, err := maintenance.Alarm(await.Context(s.t), &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: a.MemberID, Alarm: a.Alarm})
		assert.OK(s.t, err)
	}
}

// moving returns the hands of an operator who moves a store from its source. This test's clients need no redirection.
func moving(s, source *server) operator.Hands {
	return operator.Hands{
		remedy.ActionRedirect:   func(remedy.Step, string) {},
		remedy.ActionStopOther:  operator.Only(s.t, "all members of the source", source.stop),
		remedy.ActionStartOther: operator.Only(s.t, "the source", func() { source.start() }),
		remedy.ActionRun: func(step remedy.Step, _ string) {
			// The test has just written to the source, and the machine may be busy.
			line := step.Words.String() + " --yes --ignore-clients --max-pause=30s"
			paste(s.t, "until "+line+"; do sleep 0.5; done")
		},
	}
}

var _ = bringsAbout(condition.Standby, func(t *testing.T) situation {
	s, source := following(t)
	return situation{server: s, hands: moving(s, source)}
})

// The standby has no place for the snapshot of its source.
var _ = bringsAbout(condition.StandbyBehind, func(t *testing.T) situation {
	source, dir := newServer(t), t.TempDir()
	s := newServer(t).start("--standby-of="+source.URL(), "--snapshot-dir="+dir)
	s.awaitStatus(func(st status) bool { return st.has(condition.SourceUnusable) })
	assert.OK(t, errors.Join(os.RemoveAll(dir), os.WriteFile(dir, nil, 0o600)))
	source.start().ready()
	assert.OK(t, s.AwaitLog(await.Context(t), "cannot keep its copy up to date"))
	s.awaitText(condition.StandbyBehind, "has failed")
	return situation{server: s, byHand: func() { assert.OK(t, errors.Join(os.Remove(dir), os.Mkdir(dir, 0o700))) }}
})

// awaitText waits until a condition has the cause that the test has brought about.
func (s *server) awaitText(name condition.Name, text string) {
	s.t.Helper()
	s.awaitStatus(func(st status) bool { return st.has(name) && strings.Contains(st.find(name).Text, text) })
}

var _ = bringsAbout(condition.SourceUnusable, sourceDown, sourceFlagMissing)

// No plan guesses at the settings, so the text must have the cause.
func TestSourceLacksTLS(t *testing.T) {
	t.Parallel()
	s, source := following(t)
	s.start("--standby-of=" + strings.Replace(source.URL(), "http:", "https:", 1))
	s.awaitText(condition.SourceUnusable, "TLS")
}

func sourceDown(t *testing.T) situation {
	s, source := following(t)
	source.Kill()
	s.awaitText(condition.SourceUnusable, "no server listens")
	return situation{server: s, hands: moving(s, source)}
}

func sourceFlagMissing(t *testing.T) situation {
	s, source := following(t)
	return situation{server: s.start(), choices: map[string]string{"URLS": source.URL()}}
}

var _ = bringsAbout(condition.SourceChanged, keepTheCopy)

// The operator also removes --standby-of, as old_source then advises.
func keepTheCopy(t *testing.T) situation {
	s, source := following(t)
	rollBackSource(t, s, source)
	hands := moving(s, source)
	takeOver := hands[remedy.ActionRun]
	hands[remedy.ActionRun] = func(step remedy.Step, machine string) {
		takeOver(step, machine)
		s.start()
	}
	return situation{server: s, way: 1, hands: hands}
}

func TestSaveTheCopyOfAChangedSource(t *testing.T) {
	t.Parallel()
	s, source := following(t)
	rollBackSource(t, s, source)
	way := s.awaitStatus(func(st status) bool { return st.has(condition.SourceChanged) }).find(condition.SourceChanged).Plan[0]
	hands := moving(s, source)
	hands[remedy.ActionRun] = func(step remedy.Step, _ string) {
		paste(t, "cd "+t.TempDir()+" && "+strings.Replace(step.Words.String(), "--local", "--endpoints="+s.URL(), 1)+" && test -s copy.db")
	}
	operator.Follow(t, condition.SourceChanged, way, hands)
}

func rollBackSource(t *testing.T, s, source *server) {
	source.stop()
	old := t.TempDir()
	assert.OK(t, os.CopyFS(old, os.DirFS(source.DataDir)))
	revision := source.start().ready().put("k", 1)
	s.await("the copy", func(context.Context) error {
		if s.state().Header.Revision < revision {
			return errors.New("it is behind")
		}
		return nil
	})
	source.stop()
	source.DataDir = old
	source.start()
}

var _ = bringsAbout(condition.OldSource, oldSourceRuns, oldSourceUnfenced)

func oldSourceRuns(t *testing.T) situation {
	s, source := following(t)
	s.cutOver()
	return situation{server: s, hands: moving(s, source)}
}

func oldSourceUnfenced(t *testing.T) situation {
	s, source := following(t)
	source.Kill()
	s.cutOver("--accept-loss")
	return situation{server: s, hands: moving(s, source)}
}

var _ = bringsAbout(condition.SourceUnfenced, func(t *testing.T) situation {
	s, source := following(t)
	s.cutOver()
	source.disarm()
	return situation{server: s, hands: moving(s, source)}
})

// The standby has taken over, and is then lost for good.
var _ = bringsAbout(condition.Fenced, func(t *testing.T) situation {
	s, source := following(t)
	s.cutOver()
	return situation{server: source, way: 2, hands: operator.Hands{
		remedy.ActionStopOther: func(remedy.Step, string) { s.stop() },
		remedy.ActionRun: func(step remedy.Step, _ string) { // these tests have no etcdctl
			assert.Equal(t, step.Words.String(), "etcdctl alarm disarm --endpoints="+source.URL())
			source.disarm()
		},
	}}
})
