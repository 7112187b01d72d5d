package conditions

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

func (s *server) raiseCorrupt() {
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: s.state().Header.MemberId, Alarm: pb.AlarmType_CORRUPT}
	_, err := pb.NewMaintenanceClient(s.conn).Alarm(await.Context(s.t), alarm)
	assert.OK(s.t, err)
}

// saveSnapshot returns the file.
func (s *server) saveSnapshot() string {
	file := filepath.Join(s.t.TempDir(), "own.db")
	s.mustRun("snapshot", "save", file)
	return file
}

// lastSegment returns the newest file of a Raft log.
func lastSegment(t *testing.T, dataDir string) string {
	segments, err := filepath.Glob(datadir.Dirs{DataDir: dataDir}.RaftDir() + "/*.seg")
	assert.OK(t, err)
	return slices.Max(segments)
}

// grown returns a static cluster whose first member has only itself in --initial-cluster, as under kubeadm.
func grown(t *testing.T) []*server {
	first, second := cluster(t, 1)[0], newServer(t)
	first.mustRun("member", "add", "n1", "--peer-urls="+second.PeerURL)
	second.Name, first.fellows = "n1", []*server{first, second}
	second.fellows = first.fellows
	second.start("--initial-cluster-state=existing", "--initial-cluster=n0="+first.PeerURL+",n1="+second.PeerURL)
	return settled(first.fellows)
}

// noMemberIsHealthy deletes the database of each member.
func noMemberIsHealthy(t *testing.T, all []*server) {
	all[0].put("saved", 1)
	for _, s := range all {
		s.wantKey("saved")
	}
	for _, s := range all {
		assert.OK(t, os.Remove(datadir.Database.In(s.DataDir)))
	}
	all[0].operate().takes(condition.StorageFailing, "the healthy members are too few for a quorum")
	all[1].isWellWith("saved")
}

// withDamagedValue returns a server with the keys "damaged" and "intact", and a snapshot from before the damage.
func withDamagedValue(t *testing.T) (s *server, snapshot string) {
	s = serve(t)
	s.mustRun("put", "damaged", "replicas=1")
	s.put("intact", 1)
	snapshot = s.saveSnapshot()
	s.stop()
	s.DataDir = t.TempDir() // a restored server has no Raft log from which it could repair the value
	paste(t, fmt.Sprintf("keelson restore --from=%s --data-dir=%s --name=n0 --initial-cluster=n0=%s --initial-advertise-peer-urls=%[3]s", snapshot, s.DataDir, s.PeerURL))
	s.start().ready().stop()
	path := datadir.Database.In(s.DataDir)
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	assert.OK(t, os.WriteFile(path, bytes.ReplaceAll(data, []byte("replicas=1"), []byte("replicas=6")), 0o600))
	_, code := s.start().ready().run("get", "damaged")
	assert.Equal(t, code, 1)
	return s, snapshot
}

// compacting is an operator whose clients compact the store, as Kubernetes does.
func (s *server) compacting() reader {
	return s.operate().with(remedy.ActionWait, func(remedy.Step, string) { s.compact(s.put("intact", 1)) })
}

var _ = followed(map[string]func(*testing.T){
	"a snapshot has the writes that the Raft log has lost": func(t *testing.T) {
		s := serve(t)
		s.put("k", 5)
		s.put("lost", 1)
		snapshot := s.saveSnapshot()
		s.Kill()
		assert.OK(t, os.Truncate(lastSegment(t, s.DataDir), 2*valueBytes))
		s.start().ready().operate("SNAPSHOT", snapshot).takes(condition.WritesLost, "a snapshot has those writes")
		s.isWellWith("k", "lost")
	},

	"the continuous backup has the writes that the Raft log has lost": func(t *testing.T) {
		place := t.TempDir()
		s := serve(t, continuous(place)...)
		s.put("k", 5)
		nt.AwaitBackup(t, place, s.put("lost", 1))
		s.Kill()
		assert.OK(t, os.Truncate(lastSegment(t, s.DataDir), 2*valueBytes))
		s.startAgain().ready().shows(condition.WritesLost)
		s.operate().takes(condition.BuriedWrites, "you need the buried writes")
		s.isWellWith("k", "lost")
	},

	"the only server is corrupt": func(t *testing.T) {
		place := t.TempDir()
		s := serve(t, continuous(place)...)
		before := s.put("saved", 1)
		nt.AwaitBackup(t, place, before)
		nt.AwaitBackup(t, place, s.put("damaged", 1))
		s.raiseCorrupt()
		s.operate("MOMENT", fmt.Sprint(before)).takes(condition.Corrupt, "")
		s.isWellWith("saved")
	},
	"the only server is corrupt, and makes no backup": func(t *testing.T) {
		s := serve(t)
		s.put("saved", 1)
		snapshot := s.saveSnapshot()
		s.raiseCorrupt()
		s.operate("BACKUP", snapshot).takes(condition.Corrupt, "")
		s.isWellWith("saved")
	},
	"the corrupt member was removed": func(t *testing.T) {
		all := cluster(t, 2)
		all[0].put("saved", 1)
		id := all[1].state().Header.MemberId
		all[1].raiseCorrupt()
		r := all[0].operate()
		r.runStep(remedy.Run("", "keelson", "member", "remove", fmt.Sprintf("%x", id), "--id", "--local"), "")
		r.takes(condition.Corrupt, "To disarm the alarm")
		all[0].isWellWith("saved")
	},
	"the alarm was raised by hand": func(t *testing.T) {
		s := serve(t)
		s.put("saved", 1)
		s.raiseCorrupt()
		s.operate().takes(condition.Corrupt, "raised by hand")
		s.isWellWith("saved")
	},
	"a member's database was moved": func(t *testing.T) {
		s := cluster(t, 2)[1]
		s.put("saved", 1)
		path := datadir.Database.In(s.DataDir)
		assert.OK(t, os.Rename(path, path+".aside"))
		putBack := operator.Only(t, path, func() { assert.OK(t, os.Rename(path+".aside", path)) })
		s.operate().with(remedy.ActionPutBack, putBack).takes(condition.StorageFailing, "the original still exists")
		s.isWellWith("saved")
	},
	"no static member is healthy":     func(t *testing.T) { noMemberIsHealthy(t, grown(t)) },
	"no member with peers is healthy": func(t *testing.T) { noMemberIsHealthy(t, managed(t)) },

	"a snapshot has the damaged value": func(t *testing.T) {
		s, snapshot := withDamagedValue(t)
		s.operate("BACKUP", snapshot).takes(condition.DamagedValue, "a snapshot of your own")
		s.isWellWith("damaged", "intact")
		s.mustRun("get", "damaged")
	},
	"the damaged value is written again": func(t *testing.T) {
		s, _ := withDamagedValue(t)
		s.compacting().with(remedy.ActionTell, func(remedy.Step, string) { s.put("damaged", 1) }).takes(condition.DamagedValue, "can be made anew")
		s.isWellWith("damaged", "intact")
	},
	"the damaged key is deleted": func(t *testing.T) {
		s, _ := withDamagedValue(t)
		s.compacting().takes(condition.DamagedValue, "nothing else helps")
		s.isWellWith("intact")
	},
})
