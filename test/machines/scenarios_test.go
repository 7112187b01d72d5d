//go:build machines

package machines

import "testing"

const (
	backup  = share + "/prod"
	witness = share + "/witness"
)

func TestThreeMachines(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	foreign := inviteToOtherCluster(s, 11)
	a, b, c := s.install("a", 11), s.install("b", 12), s.install("c", 13)

	a.run("keelson init --backup-to "+backup, "All is well", "ca-and-key.pem")
	used := a.invite()
	b.run(used, "without a vote")
	c.refuseToken(used, "works only once")
	c.refuseToken(withOtherSecret(s, a.invite()), "does not know this token")
	c.refuseToken(a.expiredInvitation(), "has expired")
	c.refuseToken(foreign, "has another key")
	c.run(a.invite())
	protected(a, b, c)
	k := startAPIServer(a)
	k.undisturbed(a, b, c)
	demandCertificates(k, a, b, c)

	renew(k, a, b, c)
	a = replace(k, a, b, c)
	rotateCA(k, b, c, a)
	restore(k, c, a, b)
	serviceOwnsFiles(a, b, c)
}

func TestPair(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	a, b := s.install("a", 11), s.install("b", 12)

	a.run("keelson init --backup-to " + backup + " --witness " + witness)
	b.run(a.invite())
	protected(a, b)
	k := startAPIServer(a)
	k.undisturbed(a, b)
	demandCertificates(k, a, b)

	renew(k, a, b)
	a = replace(k, a, b)
	rotateCA(k, b, a)
	serviceOwnsFiles(a, b)
}

// TestMoveAndLoseAll follows three pages of the manual in a row: cluster.md, move.md for machines that run Keelson, and machines-lost.md.
func TestMoveAndLoseAll(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	setUp := func(initFlags string, host int) []*machine {
		a, b, c := s.install("a", host), s.install("b", host+1), s.install("c", host+2)
		a.run("keelson init --backup-to " + backup + initFlags)
		b.run(a.invite())
		c.run(a.invite())
		protected(a, b, c)
		return []*machine{a, b, c}
	}
	members := setUp("", 11)
	a := members[0]

	// The source is compacted, so the backup of the empty cluster cannot simply continue with its history.
	old := s.boot("old", 9)
	source := "http://" + old.addr() + ":2379"
	old.look("systemd-run --unit etcd /mnt/etcd --data-dir /var/lib/etcd --listen-client-urls " + source + " --advertise-client-urls " + source)
	a.repeat("keelson put --endpoints " + source + " marks/1 old")
	a.look("for n in 1 2 3; do keelson put --endpoints " + source + " marks/$n moved; done")
	old.look("/mnt/etcdctl --endpoints " + source + " compact 4")

	for _, m := range members {
		m.run("echo 'standby-of: " + source + "' >>/etc/keelson/keelson.yaml; systemctl restart keelson")
	}
	a.repeat("keelson cutover --local --dry-run")
	a.run("keelson cutover --local --yes")
	old.destroy()
	a.run("keelson put --local marks/4 new")
	protected(members...)
	a.repeat("keelson backup verify --local")

	a.run("keelson cert issue app --out " + share + "/app; cp " + pkiDir + "/ca-and-key.pem " + share)
	for _, m := range members {
		m.destroy()
	}
	for _, m := range setUp(" --ca "+share+"/ca-and-key.pem", 21) {
		m.run("cd "+share+"/app; keelson get --endpoints https://"+m.addr()+":2379 --cacert ca.crt --cert client.crt --key client.key --prefix marks/",
			"marks/1 moved marks/2 moved marks/3 moved marks/4 new")
	}
}
