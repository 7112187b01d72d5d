package conditions

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// byHand returns the hands of an operator who moves files, stays in one working directory, and repeats a command that fails.
func (s *server) byHand() operator.Hands {
	t, workDir := s.t, s.t.TempDir()
	return operator.Hands{
		remedy.ActionMoveAway: func(step remedy.Step, machine string) {
			if step.Target == remedy.DataDirectory {
				step.Target = s.named(machine)[0].DataDir
			}
			assert.OK(t, os.Rename(step.Target, filepath.Join(t.TempDir(), "away")))
		},
		remedy.ActionRun: func(step remedy.Step, machine string) {
			args := slices.Clone(step.Words[1:])
			if i := slices.Index(args, "--local"); i >= 0 { // all servers of the tests share one machine
				args[i] = "--endpoints=" + s.named(machine)[0].Endpoint
			}
			assert.Equal(t, step.Words[0], "keelson")
			await.Success(t, step.Words.String(), func(ctx context.Context) error {
				cmd := exec.CommandContext(ctx, launch.Binary(t, keelson), args...)
				cmd.Dir = workDir
				if out, err := cmd.CombinedOutput(); err != nil {
					wait.Sleep(ctx, betweenCommands)
					return fmt.Errorf("%w: %s", err, out)
				}
				return nil
			})
		},
		// A server that has lost its files, or was removed, may end with an error.
		remedy.ActionStop: func(_ remedy.Step, machine string) {
			for _, named := range s.named(machine) {
				_ = named.Process.Stop(await.Context(t))
			}
		},
	}
}

var _ = bringsAbout(condition.StorageFailing, dataDeleted, raftLogIsCut, memberLosesFiles,
	moved(func(dir string) string { return datadir.Database.In(dir) }), moved(datadir.MemberDir))

func dataDeleted(t *testing.T) situation {
	s := serve(t)
	s.put("saved", 1)
	assert.OK(t, os.RemoveAll(s.DataDir))
	sure := s.awaitStatus(func(st status) bool { return st.has(condition.StorageFailing) }).find(condition.StorageFailing).Plan[0]
	if len(sure.Steps) != 1 || !strings.HasPrefix(sure.Steps[0].Words.String(), "keelson snapshot save") {
		t.Errorf("the first way must only save the data: %v", remedy.Plan{sure})
	}
	return situation{server: s, way: 2, hands: s.byHand()}
}

func moved(in func(dataDir string) string) func(*testing.T) situation {
	return func(t *testing.T) situation {
		s := serve(t)
		s.put("saved", 1)
		path := in(s.DataDir)
		assert.OK(t, os.Rename(path, path+".aside"))
		putBack := operator.Only(t, path, func() { assert.OK(t, os.Rename(path+".aside", path)) })
		return situation{server: s, way: 1, hands: operator.Hands{remedy.ActionPutBack: putBack}}
	}
}

func memberLosesFiles(t *testing.T) situation {
	all := managed(t)
	s := all[0]
	s.put("saved", 1)
	s.awaitStatus(status.sound)
	assert.OK(t, os.Remove(datadir.Database.In(all[2].DataDir)))
	return situation{server: all[2], way: 1, hands: s.byHand()}
}

var _ = bringsAbout(condition.Corrupt, corrupt)

// corrupt raises the alarm by hand, in a cluster with --peers. test/conformance/corrupt has members whose data differ.
func corrupt(t *testing.T) situation {
	all := []*server{newServer(t), newServer(t), newServer(t)}
	var peers []string
	for i, s := range all {
		s.Name, s.fellows = fmt.Sprint("n", i), all
		peers = append(peers, s.Name+"="+s.PeerURL)
	}
	for _, s := range all {
		s.start("--peers=" + strings.Join(peers, ","))
	}
	s := all[0].ready()
	s.put("saved", 1)
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: all[2].ready().state().Header.MemberId, Alarm: pb.AlarmType_CORRUPT}
	_, err := pb.NewMaintenanceClient(s.conn).Alarm(await.Context(t), alarm)
	assert.OK(t, err)
	return situation{server: s, hands: s.byHand()}
}
