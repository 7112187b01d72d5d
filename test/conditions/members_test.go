package conditions

import "testing"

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
