package conditions

import (
	"testing"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func oneDown(t *testing.T, of int) (*server, cure) {
	all := cluster(t, of)
	all[1].Kill()
	return all[0], func(string) { all[1].start() }
}

func noLeader(t *testing.T) (*server, cure)   { return oneDown(t, 2) }
func memberAway(t *testing.T) (*server, cure) { return oneDown(t, 3) }

func rivalCluster(t *testing.T) (*server, cure) {
	s, stray := serve(t), newServer(t)
	stray.Name = "stray"
	stray.start().ready().put("k", 1)
	stray.start("--peers=stray=" + stray.PeerURL).ready()
	s.start("--initial-size=1", "--peers=n0="+s.PeerURL+",n1="+stray.PeerURL)
	return s, func(string) { stray.stop() }
}

func writesLost(t *testing.T) (*server, cure) {
	db := pg.RunService(t)
	s := serve(t, "--datastore="+db.URL())
	failOver := db.Fork()
	s.put("k", 3)
	failOver()
	// The condition also holds while the server still tries to mark the log.
	assert.OK(t, db.Primary.Await(await.Context(t), "SELECT least(count(*), 1) FROM keelson.log WHERE kind = 6", "1"))
	return s, func(command string) { paste(t, "PGPASSWORD="+condition.Command(db.Primary.Password())+" "+command) }
}
