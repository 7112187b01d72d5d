package setupcmd

import (
	"context"
	"crypto/tls"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
)

func TestRevocationsTravelWithTheBackup(t *testing.T) {
	slow.Test(t)
	operator.Demand(t, "ca_missing")
	key := nodetest.Must[*age.HybridIdentity](t)(age.GenerateHybridIdentity())
	bubble.Each(t, map[string]func(*testing.T){
		"a continuous backup": func(t *testing.T) { rollBackRevocation(t, continuous) },
		"encrypted snapshots, without the key": func(t *testing.T) {
			rollBackRevocation(t, "backup-schedule: '@hourly'\nbackup-recipient: "+key.Recipient().String())
		},
		"a finished rotation":    rollBackRotation,
		"an unfinished rotation": rollBackFirstStep,
		"an eviction":            rollBackEviction,
		"damage and removal":     damagedExcerpt,
		"a copy of the cluster":  excerptOfACopy,
	})
}

const continuous = "backup-continuous: 1s\nbackup-keep-for: 5s\nrestore-if-empty: true"

func siteWithBackup(t *testing.T, settings string) (_ *site, place string) {
	place = t.TempDir()
	return newSite(t, "backup-to: "+place+"\n"+settings), place
}

// image copies the --pki-dir. The result stops the server, puts the copy back, and removes the data.
func (m *certServer) image() (rollBack func()) {
	saved := m.t.TempDir()
	assert.OK(m.t, os.CopyFS(saved, os.DirFS(m.path("pki"))))
	return func() {
		m.stop()
		assert.OK(m.t, os.RemoveAll(m.path("data")))
		assert.OK(m.t, os.RemoveAll(m.path("pki")))
		assert.OK(m.t, os.CopyFS(m.path("pki"), os.DirFS(saved)))
	}
}

func (m *certServer) refuses(who string, c *tls.Config) {
	m.t.Helper()
	c = c.Clone()
	c.InsecureSkipVerify = true // only the server's refusal counts
	if m.try(c) == nil {
		m.t.Fatalf("%s accepts %s", m.Name, who)
	}
}

func excerptFiles(t *testing.T, place string) []string {
	return nodetest.Must[[]string](t)(filepath.Glob(place + "/revocations/v1/*"))
}

func onlyExcerpt(t *testing.T, place string) (path string) {
	t.Helper()
	files := excerptFiles(t, place)
	if len(files) != 1 {
		t.Fatalf("the backup has the excerpts %q, want one", files)
	}
	return files[0]
}

func rollBackRevocation(t *testing.T, settings string) {
	s, place := siteWithBackup(t, settings)
	a := s.machine("a").found()
	alice, bob := a.issue("alice", t.TempDir()), a.issue("bob", t.TempDir())
	assert.Equal(t, len(excerptFiles(t, place)), 0)
	rollBack := a.image()
	carol := a.issue("carol", t.TempDir())
	a.must(CertRevoke, "alice")
	for range 12 { // retention removes the backup of that time
		assert.OK(t, a.try(bob))
		time.Sleep(time.Second)
	}
	a.must(CertRevoke, "carol")
	rollBack()

	if text := string(nodetest.Must[[]byte](t)(os.ReadFile(onlyExcerpt(t, place)))); strings.Contains(text, "alice") || strings.Contains(text, "sealed") {
		t.Errorf("the backup has a name or a key: %s", text)
	}
	for _, snapshot := range nodetest.Must[[]string](t)(filepath.Glob(place + "/keelson-*")) { // the server would wait for their restore
		assert.OK(t, os.Remove(snapshot))
	}
	a.beginEmpty().awaitVoters("a")
	a.refuses("alice", alice)
	a.refuses("carol", carol)
	assert.OK(t, a.try(bob))
	assert.Equal(t, strings.Count(a.must(CertList), "revoked"), 2)
}

func rollBackRotation(t *testing.T) {
	s, _ := siteWithBackup(t, continuous)
	a := s.machine("a").found()
	old := a.issue("app", t.TempDir())
	rollBack := a.image()
	for range 6 { // more than a server's chain covers
		a.must(CertRotateCA)
		a.must(CertRotateCA, "--finish", "--force")
	}
	needed := nodetest.Must[*trust.Signer](t)(pki.ReadCA(a.path("pki"))).Cert.Subject.CommonName
	rollBack()

	for range 2 { // the second start has the retirement on its disk
		a.stop()
		a.start().awaitVoters("a")
		a.refuses("a retired CA", old)
		contains(t, a.condition("ca_missing"), needed, "all clients")
	}
	assert.Equal(t, len(a.record().CAs), 1)
	admin := nodetest.Must[tls.Certificate](t)(tls.LoadX509KeyPair(a.path("pki", config.PKIAdminFile), a.path("pki", config.PKIKeyFile)))
	assert.OK(t, a.try(&tls.Config{Certificates: []tls.Certificate{admin}, InsecureSkipVerify: true}))
	_, err := a.run(CertIssue, "app", "--out", t.TempDir())
	assert.Fails(t, err, "only a retired CA")

	contains(t, a.find(condition.CAMissing).Plan[0].Loses, "writes")
	a.follow(condition.CAMissing, 1, nil)
	a.renews("app")
	a.refuses("a retired CA", old)
}

func rollBackFirstStep(t *testing.T) {
	s, _ := siteWithBackup(t, continuous)
	a := s.machine("a").found()
	old := a.issue("app", t.TempDir())
	rollBack := a.image()
	a.must(CertRotateCA)
	assert.Equal(t, a.condition(condition.CAMissing), "")
	rollBack()
	a.start().awaitVoters("a")
	assert.OK(t, a.try(old))
	contains(t, a.condition(condition.CAMissing), "certificates of that CA")
	a.must(CertRotateCA)
	a.renews("app")
	a.must(CertRotateCA, "--finish")
	assert.Equal(t, a.condition(condition.CAMissing), "")
}

func rollBackEviction(t *testing.T) {
	s, _ := siteWithBackup(t, "backup-schedule: '@hourly'")
	a, b := s.machine("a").found(), s.machine("b")
	b.join(a)
	await.Until(t, "a knows b", func() bool { return len(a.record().List()) == 2 })
	before := nodetest.Must[[]byte](t)(os.ReadFile(a.path("pki", config.PKIRecordFile)))
	data := t.TempDir()
	a.stop()
	assert.OK(t, os.CopyFS(data, os.DirFS(a.path("data"))))
	b.stop()
	a.start().awaitVoters("a")
	a.must(MemberEvict, "b", "--yes")
	a.stop()
	assert.OK(t, os.RemoveAll(a.path("data")))
	assert.OK(t, os.CopyFS(a.path("data"), os.DirFS(data)))
	assert.OK(t, os.WriteFile(a.path("pki", config.PKIRecordFile), before, 0o600))
	a.start().awaitVoters("a")
	await.Until(t, "the eviction", func() bool { return trust.Names(a.record().List()) == "a" })
}

func damagedExcerpt(t *testing.T) {
	s, place := siteWithBackup(t, "backup-schedule: '@hourly'")
	a := s.machine("a").found()
	a.issue("app", t.TempDir())
	a.must(CertRevoke, "app")
	a.stop()
	own, other := onlyExcerpt(t, place), place+"/revocations/v1/other.json"
	for _, file := range []string{own, other} {
		assert.OK(t, os.WriteFile(file, []byte("{"), 0o600))
	}
	a.start().awaitVoters("a")
	await.Until(t, "the warning", func() bool { return strings.Contains(a.condition(condition.BackupFailing), other+" is damaged") })
	nodetest.Must[*trust.Excerpt](t)(trust.DecodeExcerpt(nodetest.Must[[]byte](t)(os.ReadFile(own))))
	assert.OK(t, os.Remove(own))
	a.follow(condition.BackupFailing, 1, nil)
	await.Success(t, "a new copy", func(context.Context) error { _, err := os.Stat(own); return err })
}

func excerptOfACopy(t *testing.T) {
	s, place := siteWithBackup(t, "backup-schedule: '@hourly'")
	a := s.machine("a").found()
	app := a.issue("app", t.TempDir())
	a.issue("other", t.TempDir())
	copied := a.record().Clone()
	for serial, c := range copied.Clients {
		if c.Name == "app" {
			copied.Revoke(serial, c)
		}
	}
	e, ca := copied.Excerpt(), nodetest.Must[*trust.Signer](t)(pki.ReadCA(a.path("pki")))
	file := place + "/revocations/v1/" + e.ID() + ".json"
	assert.OK(t, os.MkdirAll(filepath.Dir(file), 0o700))
	assert.OK(t, os.WriteFile(file, nodetest.Must[[]byte](t)(e.Sign(ca)), 0o600))
	a.must(CertRevoke, "other") // after a change the server reads the backup at once
	await.Until(t, "the warning", func() bool { return strings.Contains(a.condition(condition.BackupFailing), file) })
	assert.OK(t, a.try(app))
	a.follow(condition.BackupFailing, 1, nil)
	a.refuses("a certificate that the backup revokes", app)
}
