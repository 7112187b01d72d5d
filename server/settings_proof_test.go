package server

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"filippo.io/age"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
)

func putFile(t *testing.T, path, text string) {
	t.Helper()
	_ = os.MkdirAll(filepath.Dir(path), 0o700) // the write fails too
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// expectFinding checks that a proof has a condition with the text, or none if that is empty.
func expectFinding(t *testing.T, proof condition.Proof, text string) {
	t.Helper()
	if e := proof(t.Context(), condition.Full); e.State.Well() != (text == "") || !strings.Contains(fmt.Sprint(e.Against, e.Text), text) {
		t.Errorf("got %+v, want %q", e, text)
	}
}

func TestSettingsProof(t *testing.T) {
	t.Chdir(t.TempDir())
	key, _ := age.GenerateHybridIdentity()
	other, _ := age.GenerateHybridIdentity()
	base := "name: a\ndata-dir: data\nwal-dir: wal\ninitial-root-password-file: password\nauth-token: jwt,sign-method=HS256,priv-key=jwt\n" +
		"backup-to: backups\nbackup-continuous: 5s\nbackup-identity-file: identity\nbackup-recipient: " + key.Recipient().String() + "\n"
	good := map[string]string{"config": base, "password": "secret", "jwt": "secret", "identity": key.String()}
	for path, text := range good {
		putFile(t, path, text)
	}
	o, _, err := config.Load(config.Input{Args: []string{"--config-file=config"}})
	if err != nil {
		t.Fatal(err)
	}
	p := newSettingsProof(o, Environment{OwnsProcess: true}, (*setup).readForServer)
	p.others = func() []string { return []string{"b"} }
	for _, c := range [][3]string{
		{"config", base + "log-level: debug", ""},
		{"config", strings.Replace(base, ": data", ": ./data/", 1), ""},
		{"config", strings.Replace(base, ": a\n", ": new\n", 1), ""},
		{"config", strings.Replace(base, ": a\n", ": b\n", 1), "the name"},
		{"config", strings.Replace(base, "wal-dir: wal\n", "", 1), "the wal-dir"},
		{"config", "", "the data-dir"},
		{"config", strings.Replace(base, ": data", ": other", 1), "line 2 of"},
		{"config", "datastore: 'memory:'", "the datastore"},
		{"config", base + "force-new-cluster: true", "force-new-cluster"},
		{"config", base + "{", "config: line 10: "},
		{"config", base + "election-timeout: 1", "election-timeout"},
		{"config", base + "log-outputs: [missing/log]", "--log-outputs"},
		{"config", base + "peer-transport-security: {cert-file: typo.crt, key-file: typo.key}", "typo.crt"},
		{"config", base + "restore-if-empty: true\nbackup-store: nonsense", "--backup-store"},
		{"config", base + "listen-metrics-urls: unix:///missing/socket", "listen on /missing"},
		{"password", "", "is empty"},
		{"jwt", "", "priv-key"},
		{"identity", other.String(), "--backup-"},
	} {
		putFile(t, c[0], c[1])
		expectFinding(t, p.prove, c[2])
		putFile(t, c[0], good[c[0]])
	}
	for path, text := range good {
		_ = os.Remove(path)
		expectFinding(t, p.prove, "no such file")
		if err := syscall.Mkfifo(path, 0o600); err != nil {
			t.Fatal(err)
		}
		piped := newSettingsProof(o, Environment{}, (*setup).readForServer)
		expectFinding(t, piped.prove, "")
		_ = os.Remove(path)
		expectFinding(t, piped.prove, "")
		putFile(t, path, text)
	}
}

// A host reads its key at the start, whatever kind of backup it makes.
func TestSettingsProofOfAHost(t *testing.T) {
	key, _ := age.GenerateHybridIdentity()
	o, env := config.Default(), Environment{Logger: slog.New(slog.DiscardHandler)}
	o.ListenClientURLs, o.ListenPeerURLs = nil, nil
	o.BackupIdentityFile = filepath.Join(t.TempDir(), "identity")
	putFile(t, o.BackupIdentityFile, key.String())
	proof := NewHosting(o, env).SettingsProof()
	expectFinding(t, proof, "")
	putFile(t, o.BackupIdentityFile, "junk")
	_, err := PrepareHost(o, env)
	if err == nil {
		t.Fatal("a host starts with a damaged key")
	}
	expectFinding(t, proof, err.Error())
}
