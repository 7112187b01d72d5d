package cli

import (
	"context"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

// sender sends each write to a channel.
type sender chan string

func (s sender) Write(p []byte) (int, error) {
	s <- string(p)
	return len(p), nil
}

// startAt runs "keelson at" until stop is called. It returns the guide, and the flags of the line for etcdctl.
func startAt(t *testing.T, environ []string, args ...string) (guide string, flags []string, stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	stdout, ended := make(sender, 1), make(chan int, 1)
	p := command.Program{Args: append([]string{"at"}, args...), Environ: environ, Stdout: stdout, Stderr: t.Output()}
	go func() { ended <- Run(ctx, &p) }()
	select {
	case guide = <-stdout:
	case code := <-ended:
		t.Fatalf("at %v: exit code %d", args, code)
	}
	stop = sync.OnceFunc(func() {
		cancel()
		if code := <-ended; code != 0 {
			t.Errorf("at %v: exit code %d", args, code)
		}
	})
	t.Cleanup(stop)
	return guide, strings.Fields(regexp.MustCompile(`\n  etcdctl (.*) get `).FindStringSubmatch(guide)[1]), stop
}

func keysAt(t *testing.T, flags []string) string {
	t.Helper()
	got := run(t, nil, append([]string{"get", "", "--prefix", "--keys-only"}, flags...)...)
	if got.code != 0 {
		t.Fatalf("get %v: %+v", flags, got)
	}
	return strings.Join(strings.Fields(got.stdout), " ")
}

// TestAtSnapshot runs in the environment of a real server, and with a TMPDIR that does not suit a socket.
func TestAtSnapshot(t *testing.T) {
	file, server := snapshotFile(t, 3, plain()), t.TempDir()
	tmp := filepath.Join(t.TempDir(), "it's "+strings.Repeat("long", 30))
	if err := os.Mkdir(tmp, 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("TMPDIR", tmp)
	environ := []string{
		"ETCD_DATA_DIR=" + server + "/data", "ETCD_LISTEN_CLIENT_URLS=unix://" + server + "/socket", "ETCD_CERT_FILE=" + server + "/missing",
		"KEELSON_BACKUP_TO=" + server + "/backups", "KEELSON_BACKUP_CONTINUOUS=1s", "KEELSON_BACKUP_SCHEDULE=* * * * *",
	}
	for moment, want := range map[string]string{"latest": "key0000 key0001 key0002", "3": "key0000 key0001"} {
		guide, flags, stop := startAt(t, environ, moment, "--from", file)
		if got := keysAt(t, flags); got != want {
			t.Errorf("at %s: got %q, want %q", moment, got, want)
		}
		if got := run(t, nil, "put", "new", "v", flags[0]); got.code != 0 {
			t.Errorf("put: %+v", got)
		}
		if got := run(t, nil, "history", "key0000", flags[0]); !strings.Contains(got.stdout, "time unknown") {
			t.Errorf("a snapshot has no times, but history says %+v", got)
		}
		if !strings.Contains(guide, "Never start a controller") || !strings.Contains(guide, `'--cert-dir=`+strings.ReplaceAll(tmp, "'", `'\''`)) {
			t.Errorf("the guide lacks the warning or the quotes:\n%s", guide)
		}
		socketDir := filepath.Dir(strings.TrimPrefix(flags[0], "--endpoints=unix://"))
		if info, err := os.Stat(socketDir); err != nil || info.Mode().Perm() != 0o700 {
			t.Errorf("the socket's directory: %v, %v", info, err)
		}
		stop()
		for _, dir := range []string{socketDir, tmp, server} {
			if left, _ := os.ReadDir(dir); len(left) > 0 {
				t.Errorf("%s still has %v", dir, left)
			}
		}
	}
}

// TestAtBackup serves the backup of a server that has authentication on.
func TestAtBackup(t *testing.T) {
	place := t.TempDir()
	c, stopServer := serveBackedUp(t, t.TempDir(), place)
	nodetest.AwaitBackup(t, place, 1)
	nodetest.Users(t, c.Endpoints()[0])
	root := nodetest.ClientAs(t, "root", c.Endpoints()...)
	must := nodetest.Must[*clientv3.PutResponse](t)
	realID := must(root.Put(t.Context(), "a", "v")).Header.ClusterId
	must(root.Put(t.Context(), "b", "v"))
	nodetest.AwaitBackup(t, place, 3)
	if err := stopServer(); err != nil {
		t.Fatal(err)
	}
	before := namesBelow(t, place)

	guide, flags, stop := startAt(t, nil, "2", "--from", place)
	if got := keysAt(t, flags); got != "a" || !strings.HasPrefix(guide, "Serving revision 2 (") {
		t.Errorf("got the keys %q, and the guide\n%s", got, guide)
	}
	past := nodetest.ClientAs(t, "", strings.TrimPrefix(flags[0], "--endpoints="))
	if must(past.Put(t.Context(), "c", "v")).Header.ClusterId == realID {
		t.Error("the cluster ID is the real server's")
	}
	stop()

	_, flags, stop = startAt(t, nil, "--from", place, "--listen-client-urls=http://127.0.0.1:0")
	if got := run(t, nil, "get", "a", flags[0]); got.code != 1 || flags[1] != "--user=USER" {
		t.Errorf("without a login: got %+v; the flags are %v", got, flags)
	}
	if got := keysAt(t, []string{flags[0], "--user=root:root"}); got != "a b" {
		t.Errorf("got the keys %q", got)
	}
	stop()

	if got := run(t, nil, "at", "9", "--from", place); got.code != 1 || !strings.Contains(got.stderr, "nearest whole moment is revision 3") {
		t.Errorf("a missing moment: got %+v", got)
	}
	if !slices.Equal(namesBelow(t, place), before) {
		t.Error("the backup was changed")
	}
}

func TestAtWithClientCertificates(t *testing.T) {
	cert, _ := nodetest.CertificateOf(t, "ann")
	_, flags, _ := startAt(t, nil, "--from", snapshotFile(t, 1, plain()), "--listen-client-urls=https://127.0.0.1:0",
		"--cert-file", cert, "--key-file", cert, "--trusted-ca-file", cert)
	flags = strings.Fields(regexp.MustCompile(`[A-Z]+_FILE`).ReplaceAllLiteralString(strings.Join(flags, " "), cert))
	if got := keysAt(t, flags); got != "key0000" {
		t.Errorf("got %q", got)
	}
	if got := run(t, nil, "get", "key0000", "--dial-timeout=1s", flags[0], flags[1]); got.code != 1 {
		t.Errorf("without a certificate: %+v", got)
	}
}

func TestAtRefuses(t *testing.T) {
	file := snapshotFile(t, 3, plain())
	for _, c := range []struct {
		args string
		code int
		says string
	}{
		{"2h", 2, "name the backup"},
		{"FILE", 2, "give it as --from"},
		{".", 2, "give it as --from"},
		{"soon --from FILE", 2, "is not a moment"},
		{"yesterday 14:02 --from FILE", 2, "a snapshot has no times"},
		{"5 --from FILE", 1, "give one from 1 to 4"},
		{"--from=", 2, "must not be empty"},
		{"--from FILE --trusted-ca-file c --listen-client-urls http://127.0.0.1:0", 2, "--trusted-ca-file would have no effect"},
		{"--from FILE --auto-tls --client-crl-file c --listen-client-urls https://127.0.0.1:0", 2, "give --trusted-ca-file too"},
		{"--from FILE --listen-client-urls https://127.0.0.1:0", 2, "--cert-file"},
		{"--from FILE --listen-client-urls http://192.0.2.1:0", 1, "other machines could read everything"},
		{"--from FILE --quota-backend-bytes 0", 2, "must be above 0"},
	} {
		got := run(t, nil, strings.Fields("at "+strings.ReplaceAll(c.args, "FILE", file))...)
		if got.code != c.code || !strings.Contains(got.stderr, c.says) || got.stdout != "" {
			t.Errorf("at %s: got %+v, want %q", c.args, got, c.says)
		}
	}
}

// A closed terminal ends the endpoint as Ctrl-C does.
func TestAtEndsAtHangup(t *testing.T) {
	signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP) // the tests may run under nohup
	defer signal.Reset(syscall.SIGHUP)
	_, flags, _ := startAt(t, nil, "--from", snapshotFile(t, 3, plain()))
	dir := filepath.Dir(strings.TrimPrefix(flags[0], "--endpoints=unix://"))
	_, err := os.Stat(dir)
	assert.OK(t, err)
	assert.OK(t, syscall.Kill(os.Getpid(), syscall.SIGHUP))
	await.Until(t, "the private directory is removed", func() bool {
		_, err := os.Stat(dir)
		return os.IsNotExist(err)
	})
}
