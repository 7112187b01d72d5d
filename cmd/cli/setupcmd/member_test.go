package setupcmd

import (
	"crypto/tls"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

func TestMachines(t *testing.T) {
	slow.Test(t)
	operator.Demand(t, "eviction_unfinished")
	bubble.Each(t, map[string]func(*testing.T){
		"the second waits for a third":       secondWaits,
		"a pair":                             pair,
		"refused tokens":                     refusedTokens,
		"only machines reach the peer port":  onlyMachinesReachThePeerPort,
		"a replaced machine serves nobody":   replacedMachine,
		"evictions down to one machine":      downToOne,
		"an eviction that cannot end":        unfinishedEviction,
		"an old directory founds nothing":    oldDirectory,
		"a spare cannot begin its own store": spareStaysAMember,
		"a client cannot move a member":      clientMovesNoMember,
	})
}

func TestLongerStories(t *testing.T) {
	slow.Test(t)
	sweep.Repeats(t, "TestMachines")
	bubble.Each(t, map[string]func(*testing.T){
		"a member that was down learns a key": absentMemberLearns,
		"all known machines were replaced":    longAbsence,
		"new addresses for all":               allMove,
		"a new address":                       newAddress,
		"a single server moves":               singleServerMoves,
		"a spare follows an evicted leader":   evictedLeader,
		"an emptied first machine waits":      emptiedFirstMachineWaits,
	})
}

func secondWaits(t *testing.T) {
	s := newSite(t, "")
	a, b, c := s.machine("a").found(), s.machine("b"), s.machine("c")
	assert.Equal(t, b.join(a), pki.Outlook{Machines: 2})
	b.awaitLog("is a spare")
	a.awaitVoters("a")

	b.stop()
	assert.Equal(t, c.join(a), pki.Outlook{Votes: true, Machines: 3})
	c.awaitLog("once these machines are running too: b")
	a.awaitVoters("a") // two voters would both be needed
	contains(t, a.condition(condition.MemberAway), "only 1 of its 3 members")
	b.start().awaitVoters("a b c")
}

func pair(t *testing.T) {
	s := newSite(t, "witness: "+t.TempDir())
	a, b := s.machine("a").found(), s.machine("b")
	assert.Equal(t, b.join(a), pki.Outlook{Votes: true, Machines: 2})
	b.awaitVoters("a b")
	a.awaitLog("the pair is healthy")
	a.stop()
	fresh := s.machine("a")
	assert.Equal(t, fresh.join(b), pki.Outlook{Replaces: true, Votes: true, Machines: 2})
	fresh.awaitVoters("a b")
}

func refusedTokens(t *testing.T) {
	s := newSite(t, "")
	a, stranger := s.machine("a").found(), s.machine("x").found()
	refused := func(name string, token trust.Token, want string) {
		t.Helper()
		settings, _, err := s.machine(name).newcomer(token).Claim(t.Context())
		assert.Fails(t, err, want)
		assert.Equal(t, len(settings), 0)
	}
	token := a.invite()
	wrong, misled := token, token
	wrong.Secret[0]++
	misled.Members = []trust.Contact{{Address: stranger.ForMachines(), KeyID: token.Members[0].KeyID}}
	refused("b", wrong, "does not know this token")
	refused("b", misled, "another key")
	if stranger.log.Has("a request to join") == nil {
		t.Fatal("a server with another key has got the request")
	}
	refused("a", token, "still runs")

	b := s.machine("b")
	nodetest.Must[pki.Outlook](t)(s.machine("dry").newcomer(token).Check(t.Context()))
	for range 2 {
		nodetest.Must[pki.Outlook](t)(b.newcomer(token).Enroll(t.Context()))
	}
	refused("c", token, "only once")

	late := a.invite()
	s.ahead.Store(int64(time.Hour))
	refused("c", late, "has expired")
}

func onlyMachinesReachThePeerPort(t *testing.T) {
	s := newSite(t, "")
	a := s.machine("a").found()
	members := func(c *tls.Config) error {
		c.InsecureSkipVerify = true
		conn := s.connect(a.PeerURL, c)
		defer conn.Close()
		_, err := pb.NewClusterClient(conn).MemberList(t.Context(), new(pb.MemberListRequest))
		return err
	}
	own := nodetest.Must[tls.Certificate](t)(pemfile.LoadKeyPair(a.path("pki", config.PKIPeerFile), a.path("pki", config.PKIKeyFile)))
	assert.OK(t, members(&tls.Config{Certificates: []tls.Certificate{own}}))
	for name, c := range map[string]*tls.Config{
		"no certificate":       {},
		"a client named root":  a.issue("root", t.TempDir()),
		"the call's protocol":  {NextProtos: []string{pki.Protocol}},
		"a client with either": func() *tls.Config { c := a.issue("x", t.TempDir()); c.NextProtos = []string{pki.Protocol}; return c }(),
	} {
		if members(c) == nil {
			t.Errorf("%s reaches gRPC on the peer port", name)
		}
	}

	// A machine of another cluster has the record, and with it the addresses and the fingerprints. It still cannot read or invite.
	x := s.machine("x")
	assert.OK(t, pki.Founder{Dir: x.path("pki"), Self: x.Self, Machine: s.system, Existing: a.record(),
		CA: nodetest.Must[*trust.Signer](t)(pki.ReadCA(a.path("pki")))}.Found(t.Context()))
	_, err := x.run(MemberInvite)
	assert.Fails(t, err, "does not know the caller's key")
}

func (m *certServer) record() *trust.Record {
	return (&pki.Admin{Dir: nodetest.Must[*pki.Dir](m.t)(pki.Open(m.path("pki"), m.system))}).Record()
}

func emptiedFirstMachineWaits(t *testing.T) {
	a, b, c := newSite(t, "").three()
	for _, m := range []*certServer{a, b, c} {
		m.stop()
	}
	assert.OK(t, os.RemoveAll(a.path("data")))
	a.start().awaitLog("no new one is bootstrapped until all")
	b.start()
	c.start()
	a.awaitVoters("a b c")
	if a.log.Has("bootstraps one") == nil {
		t.Fatal("the first machine has founded a second cluster")
	}
}

func replacedMachine(t *testing.T) {
	s := newSite(t, "")
	a, b, lost := s.three()
	client := a.issue("app", t.TempDir())
	lost.stop()
	c := s.machine("c")
	assert.Equal(t, c.join(b), pki.Outlook{Replaces: true, Votes: true, Machines: 3})
	c.awaitVoters("a b c")
	assert.OK(t, c.try(client))

	lost.start().awaitLog("condition=evicted")
	assert.Fails(t, lost.try(client), "refused")
	if _, err := lost.run(MemberInvite); !errors.Is(err, pki.ErrEvicted) {
		t.Fatalf("an evicted machine invites: %v", err)
	}
	_, err := os.Stat(lost.path("data", "member", "keelson.db"))
	assert.OK(t, err)
}

func evictedLeader(t *testing.T) {
	s := newSite(t, "")
	a, b, c := s.three()
	d := s.machine("d")
	assert.Equal(t, d.join(c).Votes, false)
	_, err := b.run(MemberEvict, "a")
	assert.Fails(t, err, "--yes")
	contains(t, d.must(MemberEvict, "a", "--yes"), "These machines stay: b, c, d")
	d.awaitVoters("b c d")
	a.awaitLog("condition=evicted")

	c.stop()
	contains(t, b.must(MemberEvict, "c", "--yes"), "cannot tolerate a failure")
	d.awaitVoters("b d")
}

func absentMemberLearns(t *testing.T) {
	s := newSite(t, "")
	a, b, c := s.three()
	c.stop()
	d, e := s.machine("d"), s.machine("e")
	d.join(a)
	e.join(a)
	e.awaitVoters("a b c d e")
	// The only majority is c, d and e. Of the machines that c knows, only the emptied a runs, and that has no log to send.
	b.stop()
	a.stop()
	assert.OK(t, os.RemoveAll(a.path("data")))
	a.start()
	c.start().awaitVoters("a b c d e")
}

func newAddress(t *testing.T) {
	s := newSite(t, "")
	a, _, c := s.three()
	c.stop()
	c.Address = s.machine("unused").Address
	c.configure()
	c.start().awaitVoters("a b c")
	assert.OK(t, c.try(a.issue("app", t.TempDir())))
	await.Until(t, "the others have the address", func() bool { m, _ := a.record().Named("c"); return m.Address == c.Address })
}

// Raft needs the vote of the second machine to remove it.
func downToOne(t *testing.T) {
	a, _, _ := newSite(t, "").three()
	for _, name := range []string{"c", "b"} {
		a.must(MemberEvict, name, "--yes")
	}
	a.awaitVoters("a")
	assert.OK(t, a.try(a.issue("app", t.TempDir())))
}

func singleServerMoves(t *testing.T) {
	s := newSite(t, "")
	a, b := s.machine("a").found(), s.machine("b")
	b.join(a)
	b.must(MemberEvict, "a", "--yes")
	b.awaitVoters("b")
	assert.OK(t, b.try(b.issue("app", t.TempDir())))
}

func unfinishedEviction(t *testing.T) {
	a, b, c := newSite(t, "").three()
	b.stop()
	await.Until(t, "a misses b", func() bool { return a.condition(condition.MemberAway) != "" })
	_, err := a.run(MemberEvict, "c", "--yes", "--timeout=3s")
	assert.Fails(t, err, "is still trusted")
	contains(t, a.condition("eviction_unfinished"), "the eviction of c")
	_, err = c.run(MemberInvite)
	assert.Fails(t, err, "is leaving")
	token := a.invite() // c could have written this one into the log
	a.findsOut(condition.EvictionUnfinished, func() { b.start() })
	b.awaitVoters("a b")
	c.awaitLog("condition=evicted")
	_, err = a.machine("d").newcomer(token).Check(t.Context())
	assert.Fails(t, err, "is void")
}

func oldDirectory(t *testing.T) {
	s := newSite(t, "")
	a, b, c := s.machine("a").found(), s.machine("b"), s.machine("c")
	old := nodetest.Must[[]byte](t)(os.ReadFile(a.path("pki", config.PKIRecordFile)))
	b.join(a)
	c.join(a)
	c.awaitVoters("a b c")
	a.stop()
	assert.OK(t, errors.Join(os.RemoveAll(a.path("data")), os.WriteFile(a.path("pki", config.PKIRecordFile), old, 0o600)))
	a.start().awaitVoters("a b c")
	if a.log.Has("bootstraps one") == nil {
		t.Fatal("the first machine has founded a second cluster")
	}
}

func longAbsence(t *testing.T) {
	s := newSite(t, "")
	a, b, c := s.three()
	c.stop()
	d, e := s.machine("d"), s.machine("e")
	d.join(a)
	e.join(b)
	d.awaitVoters("a b c d e")
	for _, old := range []*certServer{a, b} {
		old.stop()
		fresh := s.machine(old.Name)
		fresh.join(d)
		fresh.awaitVoters("a b c d e")
	}
	c.start().awaitVoters("a b c d e")
}

func spareStaysAMember(t *testing.T) {
	s := newSite(t, "")
	a, b := s.machine("a").found(), s.machine("b")
	b.join(a)
	b.stop()
	s.settings, b.PeerURL = "sync: relaxed", ""
	b.configure()
	b.start().awaitLog("would begin one of its own")
}

func clientMovesNoMember(t *testing.T) {
	s := newSite(t, "")
	a := s.machine("a").found()
	members := pb.NewClusterClient(s.connect(a.ClientURL, a.issue("app", t.TempDir())))
	_, err := members.MemberUpdate(t.Context(), &pb.MemberUpdateRequest{ID: a.running.Load().Store().MemberID(), PeerURLs: []string{"http://127.0.0.1:2999"}})
	assert.Fails(t, err, "announces its own address")
}

// allMove follows docs/set-up/cluster.md.
func allMove(t *testing.T) {
	s := newSite(t, "")
	a, b, c := s.three()
	client := a.issue("app", t.TempDir())
	for _, m := range []*certServer{a, b, c} {
		m.stop()
		m.Address = s.machine("unused").Address
		m.configure()
	}
	a.start()
	await.Until(t, "a has its new address", func() bool { m, _ := a.record().Named("a"); return m.Address == a.Address })
	for _, m := range []*certServer{b, c} {
		assert.OK(t, os.WriteFile(m.path("pki", config.PKIRecordFile), []byte(a.record().Encode()), 0o600))
		m.start()
	}
	for _, m := range []*certServer{a, b, c} {
		m.awaitVoters("a b c")
		assert.OK(t, m.try(client))
	}
}

// A server in kine's place has no settings, and so cannot invite.
func TestInviteNamesTheWayFromKine(t *testing.T) {
	p := &command.Program{Stdout: new(strings.Builder), Stderr: new(strings.Builder)}
	assert.Fails(t, MemberInvite.Run(t.Context(), p, []string{"--dir", t.TempDir()}), "keelson init --from: see docs/advanced/kine.md#grow-to-three-machines")
}
