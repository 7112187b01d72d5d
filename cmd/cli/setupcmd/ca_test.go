package setupcmd_test

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

func (m *machine) revokedCount() (n int) {
	m.t.Helper()
	r, err := trust.Decode(read(m.t, m.state+"/pki/"+config.PKIRecordFile))
	assert.OK(m.t, err)
	for _, c := range r.Clients {
		if c.Revoked {
			n++
		}
	}
	return n
}

func TestInitHeedsTheRevocationsOfTheBackup(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	old, backups := inDir(t, "old"), filepath.Join(t.TempDir(), "backups")
	copyCA := func() string { return write(t, t.TempDir()+"/ca.pem", read(t, old.state+"/pki/"+config.PKISignerFile)) }
	old.init("--backup-to", backups).want(t, 0)
	stop := old.serve()
	old.client("put", "greeting", "hello")
	retired, rolledBack := copyCA(), read(t, old.state+"/pki/"+config.PKIRecordFile)
	old.here("cert", "rotate-ca").want(t, 0)
	current := copyCA()
	stop()
	ca, err := pki.ReadCA(current)
	assert.OK(t, err)
	needed := ca.Cert.Subject.CommonName
	inDir(t, "new").init("--from", backups, "--ca", retired, "--dry-run").want(t, 0, "unfinished rotation", needed)
	inDir(t, "new").init("--from", backups, "--ca", current, "--dry-run").want(t, 0, "certificate of the old CA")

	stop = old.serve()
	old.insist(func() output { return old.here("cert", "rotate-ca", "--finish") })
	old.here("cert", "issue", "alice", "--out", t.TempDir()).want(t, 0)
	old.here("cert", "revoke", "alice").want(t, 0)
	old.client("backup", "--backup-to", backups)
	stop()
	snapshots, err := filepath.Glob(backups + "/*.db")
	assert.OK(t, err)

	for _, way := range [][]string{
		{"--backup-to", backups}, {"--from", backups, "--to", "2"}, {"--from", snapshots[0]}, {"--from", "snapshot:" + snapshots[0]},
	} {
		m := inDir(t, "new")
		m.unchanged(func() output { return m.init(append(way, "--ca", retired)...) }).want(t, 1, "was retired", needed)
		if o := m.init(append(way, "--ca", current)...).want(t, 0); m.revokedCount() != 1 || strings.Contains(o.stderr, "warning: --ca") {
			t.Errorf("with %q the record has %d revocations:\n%s", way, m.revokedCount(), o.stderr)
		}
	}

	// The server's own destination is new, so only the command sees the revocations.
	write(t, old.state+"/pki/"+config.PKIRecordFile, rolledBack)
	settings := old.settings + "/keelson.yaml"
	write(t, settings, strings.ReplaceAll(read(t, settings), backups, t.TempDir()))
	old.here("restore", "--dry-run", "--from", backups, "--to", "2").want(t, 0, "refuses all clients", needed)
	if read(t, old.state+"/pki/"+config.PKIRecordFile) != rolledBack {
		t.Error("a dry run has changed the record")
	}
	old.here("restore", "--yes", "--from", backups, "--to", "2").want(t, 0, "refuses all clients", needed)
	if r, err := trust.Decode(read(t, old.state+"/pki/"+config.PKIRecordFile)); err != nil || !r.Stranded() {
		t.Errorf("the retired CA is trusted after the restore: %v", err)
	}

	write(t, backups+"/revocations/v1/other.json", "{")
	inDir(t, "new").init("--from", backups, "--ca", current).want(t, 1, "other.json is damaged")
}

func TestInitTriesTheCA(t *testing.T) {
	t.Parallel()
	usage := func(u x509.ExtKeyUsage) testcert.Option {
		return func(c *testcert.Cert) { c.ExtKeyUsage = []x509.ExtKeyUsage{u} }
	}
	permit := func(network string) testcert.Option {
		_, permitted, err := net.ParseCIDR(network)
		assert.OK(t, err)
		return func(c *testcert.Cert) { c.PermittedIPRanges = []*net.IPNet{permitted} }
	}
	subjects := func(critical bool) testcert.Option { // permitted;dirName:O=x
		value := []byte("\x30\x14\xa0\x12\x30\x10\xa4\x0e\x30\x0c\x31\x0a\x30\x08\x06\x03\x55\x04\x0a\x0c\x01x")
		return func(c *testcert.Cert) {
			c.ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 30}, Critical: critical, Value: value}}
		}
	}
	alone := func(o testcert.Option) string { c := testcert.Root("corp", o); return c.PEM() + c.KeyPEM() }
	below := func(o testcert.Option) string {
		root := testcert.Root("root", o)
		c := root.Authority("corp")
		return root.PEM() + c.PEM() + c.KeyPEM()
	}
	orphan := testcert.Root("root").Authority("corp")
	for name, c := range map[string]struct {
		file string
		code int
		says string
	}{
		"only clients":      {alone(usage(x509.ExtKeyUsageClientAuth)), 1, "lacks serverAuth"},
		"only servers":      {alone(usage(x509.ExtKeyUsageServerAuth)), 1, "lacks clientAuth"},
		"root for clients":  {below(usage(x509.ExtKeyUsageClientAuth)), 1, "lacks serverAuth"},
		"any usage":         {alone(usage(x509.ExtKeyUsageAny)), 0, "does not name serverAuth"},
		"other addresses":   {below(permit("10.0.0.0/8")), 1, "forbid the address 127."},
		"no IPv6":           {alone(permit("127.0.0.0/8")), 0, "forbid ::1"},
		"a domain":          {alone(func(c *testcert.Cert) { c.PermittedDNSDomains = []string{"corp.example"} }), 0, "forbid localhost"},
		"subjects":          {alone(subjects(false)), 0, "dirName"},
		"critical subjects": {alone(subjects(true)), 1, "cannot sign valid certificates"},
		"expired root":      {below(testcert.Expired), 1, `"root" expired`},
		"future":            {alone(func(c *testcert.Cert) { c.NotBefore = time.Now().Add(time.Hour) }), 1, "not valid before"},
		"no root":           {orphan.PEM() + orphan.KeyPEM(), 0, `lacks the certificate of "root"`},
	} {
		t.Run(name, func(t *testing.T) {
			m, file := inDir(t, "a"), write(t, t.TempDir()+"/ca.pem", c.file)
			m.unchanged(func() output { return m.init("--ca", file, "--dry-run") }).want(t, c.code, c.says)
		})
	}
}
