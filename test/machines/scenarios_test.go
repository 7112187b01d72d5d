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
