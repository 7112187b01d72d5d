package setupcmd_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// These tests make the edits of keelson.yaml that the manual names.

// edit changes keelson.yaml as the function with does, and restarts the service.
func (m *machine) edit(edits ...string) {
	m.t.Helper()
	m.t.Log(m.name, edits)
	file := m.settings + "/keelson.yaml"
	write(m.t, file, with(read(m.t, file), edits...))
	m.systemctl("stop")
	m.systemctl("start")
}

func (m *machine) systemctl(verb string) {
	m.t.Helper()
	_, err := m.systemd.Systemctl(m.t.Context(), verb)
	assert.OK(m.t, err)
}

// wantWell waits for a healthy status that has the texts.
func (m *machine) wantWell(texts ...string) {
	m.t.Helper()
	m.wantGreeting()
	output{stdout: m.client("status")}.want(m.t, 0, append(texts, "All is well")...)
}

func TestEditsOfASingleServer(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a := withPackage(t, "a")
	a.init().want(t, 0)
	a.client("put", "greeting", "hello")
	dir := t.TempDir()
	metrics, _ := freeAddress(t)
	key, err := age.GenerateHybridIdentity()
	assert.OK(t, err)
	for _, edits := range [][]string{
		{"sync: relaxed"}, // sd-card.md
		{"sync-interval: 30s", "sync-relaxed-prefixes: /cache/"},
		{"sync: strict", "sync-interval:", "sync-relaxed-prefixes:"},
		{"sync:", "quota-backend-bytes: 8GiB", "listen-metrics-urls: http://" + metrics},                                                // full.md, monitoring.md
		{"heartbeat-interval: 50", "election-timeout: 500", "snapshot-dir: " + dir + "/work"},                                           // cluster.md, systemd.md
		{"history-retention: 24h", "history-certificate-names: true"},                                                                   // undo.md
		{"client-cert-auth: true", "peer-client-cert-auth: true", "auto-compaction-retention: 5m"},                                      // many-stores.md
		{"tls-min-version: TLS1.3", "auth-token: jwt,sign-method=HS256,priv-key=" + write(t, dir+"/jwt", strings.Repeat("secret", 10))}, // security.md
		{"force-new-cluster: true"}, // sd-card.md, and the advice of member recover
		{"force-new-cluster:", "backup-to: " + dir + "/backups", "backup-continuous: 5s", "backup-keep-for: 30d", "restore-if-empty: true"}, // backups.md
		{"backup-recipient: " + key.Recipient().String(), "backup-identity-file: " + write(t, dir+"/key", key.String())},
		{"backup-recipient:", "backup-unencrypted: true"},
		{"backup-unencrypted:", "backup-identity-file:", "backup-schedule: 0 2 * * *", "backup-keep: 14"},
		{"backup-to: " + dir + "/other", "sync: relaxed"},
		{"initial-root-password-file: " + write(t, dir+"/password", "a long password\n")}, // security.md
	} {
		a.edit(edits...)
		a.wantWell()
	}
}

func TestEditsLetARelaxedServerGrow(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b := withPackage(t, "a"), withPackage(t, "b")
	a.init("--sync=relaxed").want(t, 0)
	a.client("put", "greeting", "hello")
	share := t.TempDir()
	file := a.settings + "/keelson.yaml"
	settings := read(t, file)
	write(t, file, with(settings, "witness: "+share))
	a.here("member", "invite").want(t, 1, "--witness is not possible with --sync=relaxed")
	write(t, file, settings)

	a.edit("sync:") // sd-card.md
	a.wantWell()

	// two-machines.md. The server cannot create this directory, as on a share that belongs to root.
	a.edit("witness: " + share + "/keelson/witness")
	b.join(a.invite()).want(t, 0, "forms a pair", "All is well")
	b.wantGreeting()

	assert.OK(t, os.Mkdir(share+"/other", 0o700))
	for _, m := range []*machine{a, b} {
		m.edit("witness: " + share + "/other")
		m.wantGreeting()
	}
	a.wantWell()

	// members.md
	var peer string
	b.address, peer = freeAddress(t)
	b.edit("listen-client-urls: https://"+b.address, "advertise-client-urls: https://"+b.address,
		"listen-peer-urls: https://"+peer, "initial-advertise-peer-urls: https://"+peer)
	b.wantWell(b.address)

	b.systemctl("stop")
	file = b.settings + "/keelson.yaml"
	write(t, file, with(read(t, file), "witness:", "sync: relaxed"))
	tryServer(t, nil, "--config-file", file).want(t, 1, "shares its store with other machines")
}

// The server creates this directory, and join must not take it for a bare mount point.
func TestEditAddsAWitness(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b := withPackage(t, "a"), inDir(t, "b")
	a.init().want(t, 0)
	witness := filepath.Join(t.TempDir(), "witness")
	a.edit("witness: " + witness)
	b.join(a.invite()).want(t, 0, "forms a pair")

	// With a second machine, a missing directory is more likely a share that is not mounted.
	assert.OK(t, os.RemoveAll(witness))
	a.invite()
	if _, err := os.Stat(witness); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the invitation has created the witness again (%v)", err)
	}
}

// move.md
func TestEditMakesAStandby(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	old, a := inDir(t, "old"), withPackage(t, "a")
	old.init().want(t, 0)
	old.serve()
	a.init().want(t, 0)
	old.client("put", "greeting", "hello")
	pki := old.state + "/pki/"
	a.edit("standby-of: https://"+old.address, "standby-cacert: "+pki+"ca.crt", "standby-cert: "+pki+"admin.crt", "standby-key: "+pki+"machine.key")
	a.wantWell("standby")
}
