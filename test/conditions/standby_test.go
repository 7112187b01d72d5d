package conditions

import (
	"context"
	"errors"
	"os"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// following returns a standby that has a whole copy, and its source.
func following(t *testing.T) (s, source *server) {
	source = serve(t)
	source.put("k", 1)
	s = serve(t, "--standby-of="+source.URL())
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

func standby(t *testing.T) (*server, cure) {
	s, source := following(t)
	return s, func(string) {
		s.cutOver()
		source.stop()
	}
}

// standbyBehind has no place for the snapshot of its source.
func standbyBehind(t *testing.T) (*server, cure) {
	source, dir := newServer(t), t.TempDir()
	s := newServer(t).start("--standby-of="+source.URL(), "--snapshot-dir="+dir)
	s.awaitStatus(func(st status) bool { return st.has(condition.SourceUnusable) })
	assert.OK(t, errors.Join(os.RemoveAll(dir), os.WriteFile(dir, nil, 0o600)))
	source.start().ready()
	assert.OK(t, s.AwaitLog(await.Context(t), "cannot keep its copy up to date"))
	return s, func(string) { assert.OK(t, errors.Join(os.Remove(dir), os.Mkdir(dir, 0o700))) }
}

func sourceUnusable(t *testing.T) (*server, cure) {
	s, source := following(t)
	source.Kill()
	return s, func(string) { source.start() }
}

func sourceChanged(t *testing.T) (*server, cure) {
	s, source := following(t)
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
	return s, func(string) {
		source.stop()
		s.cutOver("--accept-loss")
		s.start()
	}
}

func oldSource(t *testing.T) (*server, cure) {
	s, source := following(t)
	s.cutOver()
	return s, func(string) { source.stop() }
}

func sourceUnfenced(t *testing.T) (*server, cure) {
	s, source := following(t)
	s.cutOver()
	source.disarm()
	return s, func(string) { source.stop() }
}

func fenced(t *testing.T) (*server, cure) {
	s, source := following(t)
	s.cutOver()
	return source, func(string) {
		s.stop()
		source.disarm()
	}
}
