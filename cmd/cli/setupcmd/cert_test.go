package setupcmd

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
)

func TestCertificates(t *testing.T) {
	operator.Demand(t, "client_expiring", "rotation_unfinished")
	bubble.Each(t, map[string]func(*testing.T){
		"revocation":                        revocation,
		"rotation":                          rotation,
		"the plan of a rotation":            followedRotation,
		"the plans for a client":            followedExpiry,
		"a lost key":                        lostKey,
		"a lost directory":                  lostDirectory,
		"renewal":                           renewal,
		"a client that expires":             expiringClient,
		"a lost log undoes no revocation":   lostLog,
		"a directory that cannot be kept":   unwritableDirectory,
		"another CA's files stay":           foreignFilesStay,
		"no key in a snapshot or a log":     noKeyLeaks,
		"a relaxed server grows when freed": relaxedServer,
	})
}

func revocation(t *testing.T) {
	a, b, c := newSite(t, "").three()
	alice, bob := a.issue("alice", t.TempDir()), b.issue("bob", t.TempDir())
	alices, bobs := b.watch(alice), b.watch(bob)
	contains(t, c.must(CertList), "alice", "now; lately from ")
	c.stop()
	out, err := a.run(CertRevoke, "alice")
	assert.Fails(t, err, "failed")
	contains(t, out, "Revoked 1 certificate", "c does not respond")
	await.Value(t, "the end of the revoked watch", alices)
	c.start().awaitVoters("a b c")
	for _, m := range []*certServer{a, b, c} {
		await.Until(t, "the refusal", func() bool { return m.try(alice) != nil })
		assert.OK(t, m.try(bob))
	}
	assert.Equal(t, wait.Closed(bobs), false)
	_, err = a.run(CertRevoke, "b")
	assert.Fails(t, err, "member evict b")
}

func rotation(t *testing.T) {
	a, b, c := newSite(t, "").three()
	dir := t.TempDir()
	running, forgotten := a.issue("apiserver", dir), a.issue("forgotten", t.TempDir())
	watch := c.watch(running)
	oldCA := c.record().NewestCA()

	b.stop()
	_, err := a.run(CertRotateCA)
	assert.Fails(t, err, "b does not respond")
	b.start().awaitVoters("a b c")
	contains(t, a.must(CertRotateCA), "a, b, c", "apiserver")
	contains(t, c.condition("rotation_unfinished"), "still trusted")
	assert.OK(t, b.try(forgotten))
	restarted := b.issue("apiserver", dir)
	assert.OK(t, a.try(restarted))

	out, err := b.run(CertRotateCA, "--finish")
	assert.Fails(t, err, "failed")
	contains(t, out, "apiserver", "now; lately from", "forgotten", "Nothing was changed")
	assert.Equal(t, wait.Closed(watch), false)
	b.must(CertRotateCA, "--finish", "--force")
	await.Value(t, "the end of the old connection", watch)
	for _, m := range []*certServer{a, b, c} {
		assert.OK(t, m.try(running)) // it has only the old CA in memory
		assert.OK(t, m.try(restarted))
		if m.try(forgotten) == nil {
			t.Fatalf("%s accepts the old CA", m.Name)
		}
		ca := nodetest.Must[*trust.Signer](t)(pki.ReadCA(m.path("pki", config.PKISignerFile)))
		assert.Equal(t, ca.ID() != oldCA && ca.ID() == a.record().NewestCA(), true)
	}
	assert.Equal(t, c.condition(condition.RotationUnfinished), "")
}

func followedRotation(t *testing.T) {
	a := newSite(t, "").machine("a").found()
	old := a.issue("app", t.TempDir())
	assert.OK(t, a.try(old))
	a.issue("gone", t.TempDir())
	a.must(CertRevoke, "gone")
	a.must(CertRotateCA)
	a.renews("app")
	a.follow(condition.RotationUnfinished, 0, nil)
	a.refuses("the old CA", old)
}

func followedExpiry(t *testing.T) {
	s := newSite(t, "")
	a := s.machine("a").found()
	healthy := a.issue("healthy", t.TempDir())
	for way, name := range []string{"app", "gone"} {
		a.issue(name, t.TempDir(), "--valid-for=50d")
		s.ahead.Add(int64(45 * 24 * time.Hour))
		assert.Equal(t, len(a.follow(condition.ClientExpiring, way, nil)), 1-way)
	}
	assert.OK(t, a.try(healthy))
}

func lostKey(t *testing.T) {
	a := newSite(t, "").machine("a").found()
	for _, name := range []string{config.PKIKeyFile, config.PKISealFile} {
		path := a.path("pki", name)
		assert.OK(t, os.Rename(path, path+".copy"))
		if name == config.PKISealFile {
			assert.OK(t, os.WriteFile(path, nil, 0o600))
		}
		a.follow(condition.CertificateUnusable, 0, operator.Hands{
			remedy.ActionPutBack: operator.Only(t, path, func() { assert.OK(t, os.Rename(path+".copy", path)) }),
		})
	}
}

func lostDirectory(t *testing.T) {
	a := newSite(t, "").machine("a").found()
	dir := a.path("pki")
	assert.OK(t, os.Rename(dir, dir+".copy"))
	a.follow(condition.CertificateUnusable, 0, operator.Hands{
		remedy.ActionPutBack: operator.Only(t, dir, func() { assert.OK(t, os.Rename(dir+".copy", dir)) }),
	})
}

func (m *certServer) serverCertificate() *x509.Certificate {
	block, _ := pem.Decode(nodetest.Must[[]byte](m.t)(os.ReadFile(m.path("pki", config.PKIServerFile))))
	return nodetest.Must[*x509.Certificate](m.t)(x509.ParseCertificate(block.Bytes))
}

// renewal makes the certificate two years ago. TLS itself has the bubble's clock.
func renewal(t *testing.T) {
	s := newSite(t, "")
	s.ahead.Store(int64(-2 * trust.ServerLifetime))
	a := s.machine("a").found()
	client := a.issue("app", t.TempDir())
	assert.Fails(t, a.try(client), "expired")
	s.ahead.Store(0)
	await.Success(t, "the renewal", func(context.Context) error { return a.try(client) })

	a.stop()
	s.ahead.Store(int64(time.Until(time.Unix(60, 0))))
	a.start().awaitVoters("a")
	assert.OK(t, a.try(client))
	assert.Equal(t, a.serverCertificate().NotAfter.Year(), 9999)
	_, err := a.run(CertIssue, "app", "--out", t.TempDir())
	assert.Fails(t, err, "set the clock")
}

func expiringClient(t *testing.T) {
	s := newSite(t, "")
	a := s.machine("a").found()
	old := a.issue("app", t.TempDir(), "--valid-for=100d")
	assert.Equal(t, a.condition("client_expiring"), "")
	s.ahead.Store(int64(85 * 24 * time.Hour))
	contains(t, a.condition(condition.ClientExpiring), "the client app expires in")
	conn := s.connect(a.ClientURL, old)
	assert.OK(t, put(t.Context(), conn))
	a.issue("app", t.TempDir())
	contains(t, a.condition(condition.ClientExpiring), "app") // the new files are not in use yet
	conn.Close()
	await.Until(t, "the end of the warning", func() bool { return a.condition(condition.ClientExpiring) == "" })
}

func lostLog(t *testing.T) {
	s := newSite(t, "")
	a := s.machine("a").found()
	client := a.issue("app", t.TempDir())
	a.must(CertRevoke, "app")
	token := a.invite()
	a.stop()
	a.beginEmpty().awaitVoters("a")
	if a.try(client) == nil {
		t.Fatal("the revocation is undone")
	}
	_, err := s.machine("b").newcomer(token).Check(t.Context())
	assert.Fails(t, err, "a restore has voided it")
}

func unwritableDirectory(t *testing.T) {
	s := newSite(t, "")
	a, b := s.machine("a").found(), s.machine("b")
	b.join(a)
	client := a.issue("app", t.TempDir())
	obstacle := a.path("pki", config.PKIRecordFile+".new")
	assert.OK(t, os.Mkdir(obstacle, 0o700))
	out, _ := a.run(CertRevoke, "app")
	contains(t, out, "cannot be kept up to date")
	if a.try(client) == nil {
		t.Fatal("the revocation waits for the disk")
	}
	contains(t, a.condition(condition.CertificateUnusable), config.PKIRecordFile)
	s.machine("c").join(a)
	a.awaitLog("lacks the newest list")
	a.awaitVoters("a")
	a.findsOut(condition.CertificateUnusable, func() { assert.OK(t, os.Remove(obstacle)) })
	a.awaitVoters("a b c")
}

func foreignFilesStay(t *testing.T) {
	a, dir := newSite(t, "").machine("a").found(), t.TempDir()
	other := pki.EncodeCertificates(nodetest.Must[*trust.Signer](t)(trust.NewSigner()).Cert.Raw)
	assert.OK(t, os.WriteFile(filepath.Join(dir, "ca.crt"), other, 0o644))
	for out, want := range map[string]string{dir: "not issued by this cluster", a.path("pki"): "certificates of a server"} {
		_, err := a.run(CertIssue, "app", "--out", out)
		assert.Fails(t, err, want)
	}
	assert.Equal(t, len(a.record().Clients), 0)
}

func noKeyLeaks(t *testing.T) {
	s := newSite(t, "log-level: debug")
	a := s.machine("a").found()
	token := a.invite()
	stream, err := pb.NewMaintenanceClient(s.connect(a.ClientURL, a.issue("app", t.TempDir()))).Snapshot(t.Context(), new(pb.SnapshotRequest))
	assert.OK(t, err)
	var snapshot []byte
	for resp, err := stream.Recv(); err != io.EOF; resp, err = stream.Recv() {
		assert.OK(t, err)
		snapshot = append(snapshot, resp.Blob...)
	}
	r := a.record()
	if len(snapshot) == 0 || bytes.Contains(snapshot, []byte(r.NewestCA())) {
		t.Fatal("the snapshot is empty, or has the record")
	}
	key := nodetest.Must[[]byte](t)(x509.MarshalPKCS8PrivateKey(nodetest.Must[*trust.Signer](t)(pki.ReadCA(a.path("pki"))).Key))
	logged := a.running.Load().Store().Data.Index().Trust()
	contains(t, logged, r.NewestCA())
	for _, secret := range []string{base64.StdEncoding.EncodeToString(key)[:96], base64.StdEncoding.EncodeToString(token.Secret[:15]), token.Encode()} {
		if bytes.Contains([]byte(logged+a.log.String()), []byte(secret)) {
			t.Errorf("the store's log or the server's output has %q", secret)
		}
	}
}

func relaxedServer(t *testing.T) {
	s := newSite(t, "sync: relaxed")
	at := s.machine("unused").Address
	a := s.machineAt("a", trust.Address{ClientURL: at.ClientURL}).found()
	assert.OK(t, a.try(a.issue("app", t.TempDir())))
	_, err := a.run(MemberInvite)
	assert.Fails(t, err, "cannot have other members")
	a.stop()
	s.settings, a.Address = "", at
	a.configure()
	a.start().awaitVoters("a")
	s.machine("b").join(a)
	s.machine("c").join(a)
	a.awaitVoters("a b c")
}

func TestCertOnPostgres(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	s := newSite(t, "datastore: "+pg.Run(t, pg.Options{}).URL("postgres"))
	machine := func(name string) *certServer {
		return s.machineAt(name, trust.Address{ClientURL: "https://" + ports.Address(t)})
	}
	a, b, c := machine("a").found(), machine("b"), machine("c")
	client := a.issue("app", t.TempDir())
	ca := nodetest.Must[*trust.Signer](t)(pki.ReadCA(a.path("pki", config.PKISignerFile)))
	founder := pki.Founder{Dir: b.path("pki"), Self: b.Self, Existing: a.record(), Machine: s.system}
	assert.Fails(t, founder.Check(t.Context()), "has a CA already")
	founder.CA = ca
	assert.OK(t, founder.Found(t.Context()))
	b.start().awaitVoters("a b")
	assert.OK(t, b.try(client))
	await.Until(t, "a knows b", func() bool { return len(a.record().List()) == 2 })

	watch := b.watch(client)
	a.must(CertRotateCA)
	renewed := b.issue("app", t.TempDir())
	a.must(CertRotateCA, "--finish", "--force")
	await.Value(t, "the end of the old connection", watch)
	assert.OK(t, b.try(renewed))
	founder.Dir, founder.Self, founder.Existing = c.path("pki"), c.Self, a.record()
	assert.Fails(t, founder.Check(t.Context()), "was rotated")

	a.must(MemberEvict, "b", "--yes")
	b.awaitLog("condition=evicted")

	assert.OK(t, pki.Founder{Dir: c.path("pki"), Self: c.Self, Machine: s.system}.Found(t.Context()))
	c.start().awaitLog("set up with a different CA")
	assert.Equal(t, trust.Names(a.record().List()), "a")
}
