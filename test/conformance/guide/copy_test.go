package guide

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// A login is one way in which a reader of "Practice a restore" in docs/every-day/backups.md logs in.
type login struct {
	name        string
	scheme      string // the scheme of the running server
	serverFlags string // the flags of the running server
	start       int    // the index of the block that starts the second server
	enable      string // commands that turn authentication on, and log in
	variables   string // commands that export the variables for TLS
}

const enableAuth = "etcdctl user grant-role root root; etcdctl auth enable\n"

var logins = []login{
	{name: "none", scheme: "http", start: 1},
	{
		name: "password", scheme: "http", start: 1,
		enable: "etcdctl user add root:secret; " + enableAuth + "export ETCDCTL_USER=root ETCDCTL_PASSWORD=secret\n",
	},
	{
		name: "certificate", scheme: "https", start: 2,
		serverFlags: "--cert-file server.crt --key-file server.key --trusted-ca-file ca.crt --client-cert-auth",
		variables:   "export ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=healthcheck-client.crt ETCDCTL_KEY=healthcheck-client.key\n",
		enable: "etcdctl user add healthcheck-client --no-password; etcdctl user grant-role healthcheck-client root\n" +
			"etcdctl user add root --no-password; " + enableAuth,
	},
}

// beforeCopy starts the running server and fills it. afterLogin saves a snapshot, and then deletes the keys.
// One value has lines and ends in a newline, and one is empty: the recipe must keep both as they are.
const (
	beforeCopy = `
trap 'kill $(jobs -p); wait' EXIT
ready() { until keelson get /none --endpoints $1 2>>waiting.log; do sleep 0.1; done; }
keelson --data-dir data --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS $flags &
ready $ETCDCTL_ENDPOINTS
keelson put /registry/namespaces/shop x
printf 'two\nlines\n' | keelson put '/config/a key'
keelson put /config/empty ''
keelson get /config/ --prefix >want
`
	afterLogin = `
keelson snapshot save /backup/keelson.db
keelson del --prefix /
`
)

// TestCopyOfSnapshot starts a second server on a snapshot, as docs/every-day/backups.md does. It then brings deleted keys back from the snapshot,
// as "Undo from a backup" in docs/every-day/undo.md does. The test changes only the paths and the port in the pages' commands.
func TestCopyOfSnapshot(t *testing.T) {
	bin := filepath.Dir(launch.Binary(t, "keelson"))
	practice, undo := blocks(t, "../../../docs/every-day/backups.md"), blocks(t, "../../../docs/every-day/undo.md")
	if len(practice) != 4 || len(undo) != 1 {
		t.Fatalf("the pages have %d and %d blocks to run, want 4 and 1", len(practice), len(undo))
	}
	for _, l := range logins {
		t.Run(l.name, func(t *testing.T) {
			dir := t.TempDir()
			pki(t, dir)
			running := fmt.Sprintf("export ETCDCTL_ENDPOINTS=%s://%s\nflags=%q\n", l.scheme, ports.Address(t), l.serverFlags)
			script := running + l.variables + beforeCopy + l.enable + afterLogin +
				practice[0].script + practice[l.start].script + "ready $copy\n" +
				"{\n" + practice[3].script + "} >listed\n" +
				undo[0].script + "keelson get /config/ --prefix >got\n"
			local := strings.NewReplacer(
				"/backup/", "", "/tmp/copy", "copy",
				"/etc/kubernetes/pki/etcd", ".",
				"127.0.0.1:12379", ports.Address(t),
			)
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
			defer cancel()
			cmd := exec.CommandContext(ctx, "bash", "-euo", "pipefail", "-c", local.Replace(script))
			cmd.Dir, cmd.Env = dir, append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
			// Send a signal that the shell can catch, so that its trap stops the servers.
			cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
			if out, err := cmd.CombinedOutput(); err != nil {
				t.Fatalf("script: %v\n%s", err, out)
			}
			if got := read(t, filepath.Join(dir, "listed")); got != "/registry/namespaces/shop\n" {
				t.Errorf("the copy lists %q", got)
			}
			if got, want := read(t, filepath.Join(dir, "got")), read(t, filepath.Join(dir, "want")); got != want {
				t.Errorf("the keys came back as %q, want %q", got, want)
			}
		})
	}
}
