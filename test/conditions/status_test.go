package conditions

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func (s *server) wantScreen(parts ...string) {
	s.t.Helper()
	s.await("the screen", func(context.Context) error {
		screen, code := s.run("status")
		if (code == 0) != strings.HasSuffix(screen, "All is well.\n") {
			s.t.Errorf("the exit code is %d for:\n%s", code, screen)
		}
		for _, part := range parts {
			if !strings.Contains(screen, part) {
				return fmt.Errorf("%q is missing in:\n%s", part, screen)
			}
		}
		return nil
	})
}

func lacksLeader(st status) bool { return st.has(condition.NoLeader) }

func TestSingleServer(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.put("k", 1)
	st := s.awaitStatus(status.sound)
	if m := st.Members[0]; *st.Keys != 1 || m.Role != "leader" || m.Bytes == 0 || m.Quota == 0 || m.FreeDisk == 0 {
		t.Errorf("the status is %s", st.text)
	}
	s.wantScreen("FREE DISK", "has 1 key.", "Advice: ", "(no_backup)")
	_, code := s.run("status", "extra")
	assert.Equal(t, code, 2)
	s.stop()
	if out, code := s.run("status", "-w", "json", "--dial-timeout=1s"); code != 1 || !strings.Contains(out, `"well":false,"error":`) {
		t.Errorf("without a server, the exit code is %d for %s", code, out)
	}
}

func TestMembersDown(t *testing.T) {
	t.Parallel()
	all := cluster(t, 3)
	s := all[0]
	assert.Equal(t, len(s.awaitStatus(status.sound).Members), 3)
	all[2].Kill()
	s.wantScreen("Serving:  yes, with 2 of 3 servers", "Warning: n0 and n1 cannot reach n2", "Start the server on n2", "Not well")
	all[1].Kill()
	s.wantScreen("Serving:  no", "cannot reach n1", "(no_leader", "The store has")
	s.start().awaitStatus(lacksLeader)
}

func TestPasswordWithoutMajority(t *testing.T) {
	t.Parallel()
	all := cluster(t, 2)
	nt.Users(t, all[0].Endpoint)
	all[0].awaitStatus(status.sound, "--user=root:root")
	all[1].Kill()
	all[0].awaitStatus(lacksLeader, "--user=root:root")
}

func TestLearner(t *testing.T) {
	t.Parallel()
	all := cluster(t, 1)
	s, learner := all[0], newServer(t)
	_, err := pb.NewClusterClient(s.conn).MemberAdd(await.Context(t), &pb.MemberAddRequest{PeerURLs: []string{learner.PeerURL}, IsLearner: true})
	assert.OK(t, err)
	s.awaitStatus(func(st status) bool { return st.has(condition.MemberAway) })
	learner.Name = "n1"
	learner.start("--initial-cluster-state=existing", "--initial-cluster=n0="+s.PeerURL+",n1="+learner.PeerURL)
	assert.Equal(t, s.awaitStatus(status.sound).Members[1].Role, "learner")
	nt.Users(t, s.Endpoint)
	assert.Equal(t, len(learner.awaitStatus(status.sound, "--user=root:root").Members), 2)
}

func TestRestrictedUser(t *testing.T) {
	t.Parallel()
	s, path, _ := withCertificate(t)
	s.put("bob/k", 1)
	s.mustRun("quota", "set", "bob/", "--keys=1")
	nt.Users(t, s.Endpoint, "ann", "bob")
	s.awaitStatus(func(st status) bool { return st.has(condition.AtQuota) }, "--user=bob:bob")
	s.awaitStatus(status.sound, "--user=ann:ann")
	assert.OK(t, os.Remove(path+".key"))
	st := s.awaitStatus(func(st status) bool { return st.has(condition.CertificateUnusable) }, "--user=ann:ann")
	for _, hidden := range []string{path, "bob", `bytes"`, `"keys"`, `"revision"`} {
		if strings.Contains(st.text, hidden) {
			t.Errorf("ann sees %s in %s", hidden, st.text)
		}
	}
	// The server tells nothing without a login. The conditions may come from its info file, because the test owns the process.
	s.awaitStatus(func(st status) bool { return st.Error != "" && len(st.Members) == 0 })
}

func TestPostgres(t *testing.T) {
	t.Parallel()
	db := pg.Run(t, pg.Options{})
	s, other := serve(t, "--datastore="+db.URL("postgres")), newServer(t)
	other.Name = "n1"
	other.start("--datastore=" + db.URL("postgres")).ready().stop()
	s.awaitStatus(status.sound)
	s.awaitStatus(func(st status) bool { return !st.Well && len(st.Members) == 2 }, "--endpoints", s.Endpoint+","+other.Endpoint)
	assert.OK(t, db.Kill())
	s.wantScreen("Serving:  no (no_leader)", "refuses the", "pg_isready")
	s.shows(condition.NoLeader)
	s.wantInReport("pg_isready", "--datastore=", "goroutine profile", `keelson_condition{name="no_leader"} 1`)
	assert.OK(t, db.Restart(await.Context(t)))
	s.awaitStatus(status.sound)
}
