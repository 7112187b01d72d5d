package cli

import (
	"path/filepath"
	"strings"
	"testing"
)

// TestKineWarnsAboutVariables stops the command with a certificate that has no key, before it opens a store or a client port.
func TestKineWarnsAboutVariables(t *testing.T) {
	got := run(t, []string{"KEELSON_PATROL_INTERVALL=1h", "KEELSON_DATA_DIR=d"}, "kine", "--endpoint=memory://", "--metrics-bind-address=0", "--server-cert-file=c")
	if !strings.Contains(got.stderr, "did you mean KEELSON_PATROL_INTERVAL?") || !strings.Contains(got.stderr, "KEELSON_DATA_DIR") || strings.Contains(got.stderr, "ETCD_") {
		t.Errorf("got %+v, want two warnings, and no advice to use an ETCD_ variable", got)
	}
}

// TestWarningsAboutVariables checks the commands, and a server that fails before it has a log.
func TestWarningsAboutVariables(t *testing.T) {
	dir := t.TempDir()
	nobody := "--endpoints=unix://" + filepath.Join(dir, "nobody")
	for _, c := range []struct{ environ, args, says string }{
		{"KEELSON_LOG_LEVL=debug", "--backup-schedule=@daily", "did you mean KEELSON_LOG_LEVEL?"},
		{"KEELSON_BACKUP_KEPP=3", "check --data-dir=" + dir, "did you mean KEELSON_BACKUP_KEEP?"},
		{"KEELSON_DATADIR=d", "check --data-dir=" + dir, "did you mean KEELSON_DATA_DIR?"},
		{"KEELSON_BACKUP_TO=" + dir + "\r", "backup list", "KEELSON_BACKUP_TO: the value ends in a carriage return"},
		{"ETCDCTL_PASSWORD=pw\r", "get a " + nobody, "ETCDCTL_PASSWORD: the value ends in a carriage return"},
		{"", "get a " + nobody + " --password=pw\r", "--password: the value ends in a carriage return"},
	} {
		got := run(t, []string{c.environ, "KEELSON_SERVICE_HOST=10.0.0.1"}, strings.Split(c.args, " ")...)
		if strings.Count(got.stderr, c.says) != 1 || strings.Count(got.stderr, "warning") != 1 {
			t.Errorf("%q %s: got %+v, want one warning: %s", c.environ, c.args, got, c.says)
		}
	}
}

// TestCommandsMissNoProtection covers the commands that would otherwise write a plain backup, or serve anybody.
func TestCommandsMissNoProtection(t *testing.T) {
	dir := t.TempDir()
	backup := "backup --backup-to=" + dir + " --endpoints=unix://" + filepath.Join(dir, "nobody")
	const kine = "kine --endpoint=memory:// --metrics-bind-address=0 --server-cert-file=missing --server-key-file=missing"
	for _, c := range []struct{ environ, args, says string }{
		{"KEELSON_BACKUP_RECIPIENTS=age1x", backup, "did you mean KEELSON_BACKUP_RECIPIENT? Correct or remove it"},
		{"ETCD_DATASTORE=postgres://db/keelson", "check", "did you mean KEELSON_DATASTORE? Correct or remove it"},
		{"ETCD_BACKUP_RECIPIENT=age1x", backup, "did you mean KEELSON_BACKUP_RECIPIENT? Correct or remove it"},
		{"KEELSON_BACKUP_RECIPIENTS=age1x", kine, "did you mean KEELSON_BACKUP_RECIPIENT? Correct or remove it"},
		{"KINE_TRUSTED_CA_FILES=ca.crt", kine, "did you mean KINE_TRUSTED_CA_FILE?"},
		{"KEELSON_TRUSTED_CA_FILE=ca.crt", kine, "give kine's --trusted-ca-file instead"},
		{"KEELSON_CLIENT_CERT_AUTH=true", kine, "give kine's --trusted-ca-file instead"},
		{"KEELSON_LISTEN_CLIENT_URLS=http://localhost:2379", kine, "give kine's --listen-address instead"},
		{"KEELSON_QUOTA_BACKEND_BYTES=much", kine, `invalid value "much" for KEELSON_QUOTA_BACKEND_BYTES`},
	} {
		if got := run(t, []string{c.environ}, strings.Fields(c.args)...); got.code == 0 || !strings.Contains(got.stderr, c.says) {
			t.Errorf("%s %s: got %+v, want a refusal: %s", c.environ, c.args, got, c.says)
		}
	}
}
