package conditions

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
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

// loseDisk kills a server, and gives it an empty disk.
func (s *server) loseDisk() {
	s.Kill()
	assert.OK(s.t, errors.Join(os.RemoveAll(s.DataDir), os.Mkdir(s.DataDir, 0o700)))
}

// copyData stops a server, and returns a copy of its data.
func (s *server) copyData() string { return s.clone().DataDir }

// goBack stops a server, and gives it other data. It returns the data that the server had.
func (s *server) goBack(to string) (had string) {
	s.stop()
	had = filepath.Join(s.t.TempDir(), "had")
	assert.OK(s.t, errors.Join(os.Rename(s.DataDir, had), os.Rename(to, s.DataDir)))
	return had
}

// forcedBeside returns two members of three. The third has become a cluster of its own, with the key "stray".
func forcedBeside(t *testing.T) []*server {
	all := cluster(t, 3)
	all[0].put("before", 1)
	all[2].wantKey("before")
	for _, s := range all {
		s.stop()
	}
	flags := all[2].Flags
	all[2].startAs(all[2].Syntax, append(slices.Clone(flags), "--force-new-cluster")...).ready().put("stray", 1)
	all[2].stop()
	all[0].startAgain()
	all[1].startAgain().ready()
	all[0].ready()
	all[2].startAs(all[2].Syntax, flags...)
	return all
}

// diverged returns three members, of which two have gone back to old copies. Only the third has the key "lost".
func diverged(t *testing.T) []*server {
	all := cluster(t, 3)
	all[0].put("before", 1)
	copies := []string{all[0].copyData(), all[1].copyData()}
	all[0].startAgain()
	all[1].startAgain()
	all[2].put("lost", 5)
	term := all[2].state().RaftTerm
	all[2].stop()
	all[0].goBack(copies[0])
	all[1].goBack(copies[1])
	for { // the third member must not win an election with a later term
		all[0].startAgain()
		if all[1].startAgain().ready().state().RaftTerm > term {
			break
		}
		all[1].stop()
	}
	all[1].put("new", 1)
	all[2].startAgain()
	return all
}

// behindBackup returns the only member with data. It lacks the key "backed up".
func behindBackup(t *testing.T) *server {
	all, place := managed(t), t.TempDir()
	for _, s := range all {
		s.startAs(s.Syntax, continuous(place, s.Flags...)...).ready()
	}
	all[0].backedUp(place).stop()
	nt.AwaitBackup(t, place, all[1].put("backed up", 1))
	all[1].loseDisk()
	all[2].loseDisk()
	for _, s := range all {
		s.startAgain()
	}
	return all[0]
}

// damagedSurvivor returns the only member with data. One byte has changed in one of its files.
func damagedSurvivor(t *testing.T, at func(dataDir string) (file string, offset int)) *server {
	all := managed(t)
	all[0].put("saved", 2)
	all[0].stop()
	all[1].loseDisk()
	all[2].loseDisk()
	file, offset := at(all[0].DataDir)
	data, err := os.ReadFile(file)
	assert.OK(t, err)
	data[offset] ^= 0xff
	assert.OK(t, os.WriteFile(file, data, 0o600))
	for _, s := range all {
		s.startAgain()
	}
	return all[0]
}

// partnerIsGone returns a pair whose first member has missed the key "alone". The second has taken over, and is down.
func partnerIsGone(t *testing.T) pair {
	p := wholePair(t)
	p.first.stop()
	p.second.put("alone", 1)
	p.second.stop()
	p.first.startAgain()
	return p
}

var _ = followed(map[string]func(*testing.T){
	"two of four static members are lost": func(t *testing.T) {
		all := cluster(t, 4)
		all[0].put("before", 1)
		all[1].wantKey("before")
		all[2].Kill()
		all[3].Kill()
		all[0].operate().takes(condition.NoLeader, "has the highest Raft index")
		all[slices.IndexFunc(all, func(s *server) bool { return s.Running() })].isWellWith("before")
	},
	"a static member was forced beside its cluster": func(t *testing.T) {
		s := forcedBeside(t)[0]
		s.operate().takes(condition.RivalCluster, "stop the server on n2") // either of the other two may report it
		s.isWellWith("before")
	},
	"one member has a long election timeout": func(t *testing.T) {
		all := cluster(t, 3)
		all[0].put("before", 1)
		all[2].stop()
		all[2].startAs(all[2].Syntax, append(slices.Clone(all[2].Flags), "--election-timeout=50000", "--heartbeat-interval=5000")...).ready()
		all[0].awaitText(condition.NoFailover, "but 50s on n2")
		all[2].startAs(all[2].Syntax, all[2].Flags[:len(all[2].Flags)-2]...).ready()
		all[0].isWellWith("before")
	},
	"one member takes larger requests": func(t *testing.T) {
		all := cluster(t, 2)
		all[0].put("before", 1)
		all[1].startAs(all[1].Syntax, append(slices.Clone(all[1].Flags), "--max-request-bytes=4000000")...).ready()
		all[0].operate().takes(condition.NoFailover, "--max-request-bytes=4000000 on n0")
		all[0].isWellWith("before")
	},
	"the store does not fit on a new member's disk": func(t *testing.T) {
		s, learner := cluster(t, 1)[0], newServer(t)
		s.put("before", 1)
		for i := range 8 {
			_, err := pb.NewKVClient(s.conn).Put(await.Context(t), &pb.PutRequest{Key: fmt.Append(nil, "large/", i), Value: make([]byte, 1<<20)})
			assert.OK(t, err)
		}
		_, err := pb.NewClusterClient(s.conn).MemberAdd(await.Context(t), &pb.MemberAddRequest{PeerURLs: []string{learner.PeerURL}, IsLearner: true})
		assert.OK(t, err)
		learner.Name = "n1"
		learner.Wrapper = []string{"unshare", "--map-root-user", "--mount", "sh", "-c", `mount -t tmpfs -o size=6m,mode=700 disk "$0" && exec "$@"`, learner.DataDir}
		learner.start("--initial-cluster-state=existing", "--initial-cluster=n0="+s.PeerURL+",n1="+learner.PeerURL)
		learner.operate().with(remedy.ActionFreeSpace, func(step remedy.Step, _ string) {
			enlarge := exec.Command("nsenter", fmt.Sprint("--target=", learner.Pid()), "--user", "--mount", "--preserve-credentials", "mount", "-o", "remount,size=200m", step.Target)
			assert.OK(t, enlarge.Run())
		}).takes(condition.NoLeader, "enlarge that disk")
		s.awaitStatus(status.sound)
		assert.Equal(t, learner.revisions()["large/7"], s.revisions()["large/7"])
	},
	"the writes of a diverged member are not needed": func(t *testing.T) {
		s := diverged(t)[0]
		s.operate().takes(condition.RivalCluster, "you do not need those writes")
		s.isWellWith("before", "new")
	},
	"the writes of a diverged member are needed": func(t *testing.T) {
		all := diverged(t)
		all[0].operate().takes(condition.RivalCluster, "run on old copies")
		all[2].isWellWith("before", "lost")
	},

	"the backup is newer than the survivor": func(t *testing.T) {
		s := behindBackup(t)
		s.operate().takes(condition.NoLeader, "keelson restore")
		s.isWellWith("k", "backed up")
	},
	"the survivor does without a newer backup": func(t *testing.T) {
		s := behindBackup(t)
		s.operate().takes(condition.NoLeader, "you do without the backup")
		s.operate().takes(condition.BuriedWrites, "you keep the store as it is")
		s.isWellWith("k")
	},
	"the only database is damaged": func(t *testing.T) {
		s := damagedSurvivor(t, func(dir string) (string, int) { return datadir.Database.In(dir), 0 })
		s.operate().takes(condition.DamagedMember, "you need this server's data")
		s.operate().takes(condition.NoLeader, "keelson member recover")
		s.isWellWith("saved")
	},
	"the only Raft log is damaged": func(t *testing.T) {
		s := damagedSurvivor(t, func(dir string) (string, int) { return lastSegment(t, dir), valueBytes / 2 })
		s.operate().takes(condition.DamagedMember, "because of the Raft log")
		s.isWellWith("saved")
	},
	"volumes are swapped": func(t *testing.T) {
		all := managed(t)
		all[0].put("before", 1)
		own := map[string]string{"n1": all[1].copyData(), "n2": all[2].copyData()}
		all[2].goBack(all[1].goBack(all[2].copyData()))
		all[1].startAgain()
		all[2].startAgain()
		all[0].awaitText(condition.NoLeader, "n1 has the volume of n2; n2 has the volume of n1")
		for _, s := range all[1:] {
			s.goBack(own[s.Name])
			s.startAgain()
		}
		all[0].isWellWith("before")
	},

	"the partner's data is gone for good": func(t *testing.T) {
		p := partnerIsGone(t)
		p.second.loseDisk()
		p.second.startAgain()
		p.first.operate().takes(condition.AwaitsPartner, "lost for good")
		p.first.isWellWith("before")
	},
	"the partner's data is gone, but the backup has it": func(t *testing.T) {
		place := t.TempDir()
		p := wholePair(t, continuous(place)...)
		p.first.stop()
		nt.AwaitBackup(t, place, p.second.put("alone", 1))
		p.second.loseDisk()
		p.second.startAgain()
		p.first.startAgain().awaitStatus(func(st status) bool { return st.has(condition.NewerBackup) })
		p.first.operate().takes(condition.AwaitsPartner, "keelson restore")
		p.first.isWellWith("before", "alone")
	},
	"the partner's data still exists": func(t *testing.T) {
		p := partnerIsGone(t)
		newest := p.second.goBack(t.TempDir())
		p.second.startAgain()
		// A disk that is not mounted looks like this, so the screen must not advise a recovery.
		st := p.first.awaitStatus(func(st status) bool {
			return st.has(condition.AwaitsPartner) && strings.Contains(st.find(condition.AwaitsPartner).Plan.String(), "member recover")
		})
		for _, name := range []condition.Name{condition.AwaitsPartner, condition.NoLeader} {
			if way, sure := st.find(name).Plan.Sure(); sure && way.Loses != "" {
				t.Errorf("%s advises a loss: %v", name, remedy.Plan{way})
			}
		}
		p.second.goBack(newest)
		p.second.startAgain()
		p.first.isWellWith("before", "alone")
	},
	"the witness of a waiting member is repaired": func(t *testing.T) {
		p := wholePair(t)
		repair := p.loseShare(t)
		p.second.Kill()
		p.first.awaitText(condition.AwaitsPartner, "it cannot use the witness")
		repair()
		p.first.put("alone", 1)
		p.first.operate().takes(condition.MemberAway, "Start the server on n1")
		p.first.isWellWith("before", "alone")
	},

	"the fenced source is retired": func(t *testing.T) {
		s, source := following(t)
		s.cutOver()
		source.operate().with(remedy.ActionRedirect, operator.Only(t, "all clients", func() {})).takes(condition.Fenced, "cutover has succeeded")
		s.isWellWith("k")
	},
})
