package setupcmd_test

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/rules/trust"
	"github.com/keelson-io/keelson/internal/service/pki"
)

func (m *machine) revokedCount() (n int) {
	m.t.Helper()
	r, err := trust.Decode(read(m.t, m.state+"/pki/"+trust.RecordFile))
	must(m.t, err)
	for _, c := range r.Clients {
		if c.Revoked {
			n++
		}
	}
	return n
}

func TestInitHeedsTheRevocationsOfTheBackup(t *testing.T) {
	t.Parallel()
	old, backups := inDir(t, "old"), filepath.Join(t.TempDir(), "backups")
	copyCA := func() string { return write(t, t.TempDir()+"/ca.pem", read(t, old.state+"/pki/"+trust.SignerFile)) }
	old.init("--backup-to", backups).want(t, 0)
	stop := old.serve()
	old.client("put", "greeting", "hello")
	retired, rolledBack := copyCA(), read(t, old.state+"/pki/"+trust.RecordFile)
	old.here("cert", "rotate-ca").want(t, 0)
	current := copyCA()
	stop()
	ca, err := pki.ReadCA(current)
	must(t, err)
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
	must(t, err)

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
	write(t, old.state+"/pki/"+trust.RecordFile, rolledBack)
	settings := old.settings + "/keelson.yaml"
	write(t, settings, strings.ReplaceAll(read(t, settings), backups, t.TempDir()))
	old.here("restore", "--yes", "--from", backups, "--to", "2").want(t, 0, "refuses all clients", needed)
	if r, err := trust.Decode(read(t, old.state+"/pki/"+trust.RecordFile)); err != nil || !r.Stranded() {
		t.Errorf("the retired CA is trusted after the restore: %v", err)
	}

	write(t, backups+"/revocations/v1/other.json", "{")
	inDir(t, "new").init("--from", backups, "--ca", current).want(t, 1, "other.json is damaged")
}
