package cli

import (
	"path/filepath"
	"strings"
	"testing"
)

// TestKineWarnsAboutVariables stops the command with a certificate that has no key, before it opens a store or a client port.
func TestKineWarnsAboutVariables(t *testing.T) {
	got := run(t, []string{"KEELSON_HISTORY_RETENSION=1h", "KEELSON_DATA_DIR=d"}, "kine", "--endpoint=memory://", "--metrics-bind-address=0", "--server-cert-file=c")
	if !strings.Contains(got.stderr, "did you mean KEELSON_HISTORY_RETENTION?") || !strings.Contains(got.stderr, "KEELSON_DATA_DIR") || strings.Contains(got.stderr, "ETCD_") {
		t.Errorf("got %+v, want two warnings, and no advice to use an ETCD_ variable", got)
	}
}

// TestWarningsAboutVariables checks the commands, and a server that fails before it has a log.
func TestWarningsAboutVariables(t *testing.T) {
	dir := t.TempDir()
	nobody := "--endpoints=unix://" + filepath.Join(dir, "nobody")
	for _, c := range []struct{ environ, args, says string }{
		{"KEELSON_BACKUP_DIRR=d", "--backup-schedule=@daily", "did you mean KEELSON_BACKUP_DIR?"},
		{"KEELSON_BACKUP_KEPP=3", "backup list --backup-dir=" + dir, "did you mean KEELSON_BACKUP_KEEP?"},
		{"KEELSON_DATA_DIR=d", "check --data-dir=" + dir, "did you mean ETCD_DATA_DIR?"},
		{"KEELSON_BACKUP_DIR=" + dir + "\r", "backup list", "KEELSON_BACKUP_DIR: the value ends in a carriage return"},
		{"ETCDCTL_PASSWORD=pw\r", "get a " + nobody, "ETCDCTL_PASSWORD: the value ends in a carriage return"},
		{"", "get a " + nobody + " --password=pw\r", "--password: the value ends in a carriage return"},
	} {
		got := run(t, []string{c.environ, "KEELSON_SERVICE_HOST=10.0.0.1"}, strings.Split(c.args, " ")...)
		if strings.Count(got.stderr, c.says) != 1 || strings.Count(got.stderr, "warning") != 1 {
			t.Errorf("%q %s: got %+v, want one warning: %s", c.environ, c.args, got, c.says)
		}
	}
}
