package cli

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// serveKeys starts a server for a test, waits until it is ready, and returns its endpoint.
func serveKeys(t *testing.T) (endpoint string) {
	t.Helper()
	endpoint, stop := serveDir(t, t.TempDir())
	t.Cleanup(stop)
	return endpoint
}

// serveDir starts a server on a data directory. The returned function stops the server.
func serveDir(t *testing.T, dir string) (endpoint string, end func()) {
	t.Helper()
	client, peer := "http://"+ports.Address(t), "http://"+ports.Address(t)
	ready := make(chan struct{})
	ctx, stop := context.WithCancel(context.Background())
	ended := make(chan int, 1)
	stderr := &stopAt{text: "ready to serve client requests", stop: func() { close(ready) }}
	p := command.Program{Stderr: stderr, Args: []string{
		"--data-dir", dir, "--listen-client-urls", client, "--advertise-client-urls", client,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", "default=" + peer,
		"--bcrypt-cost=4", // with the race detector, the default cost takes longer than a login may
	}}
	go func() { ended <- Run(ctx, &p) }()
	select {
	case <-ready:
	case code := <-ended:
		stop()
		t.Fatalf("the server has ended with code %d: %s", code, stderr.String())
	}
	return client, func() {
		stop()
		if code := <-ended; code != 0 {
			t.Errorf("the server's exit code is %d", code)
		}
	}
}

func TestKeys(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	for _, c := range []struct {
		args, stdin string
		want        output
	}{
		{"get a", "", output{0, "", ""}},
		{"put a 1", "", output{0, "OK\n", ""}},
		{"put ab", "2\n3", output{0, "OK\n", ""}},
		{"put b -- --prefix", "", output{0, "OK\n", ""}},
		{"get a", "", output{0, "a\n1\n", ""}},
		{"get --prefix a", "", output{0, "a\n1\nab\n2\n3\n", ""}},
		{"get a --prefix --keys-only --limit=1", "", output{0, "a\n", ""}},
		{"get b --print-value-only", "", output{0, "--prefix\n", ""}},
		{"get a --prefix --rev=2", "", output{0, "a\n1\n", ""}},
		{"get a --rev=99", "", output{1, "", "keelson: get: etcdserver: mvcc: required revision is a future revision\n"}},
		{"get", "", output{2, "", "keelson: get: the KEY is missing\nSee 'keelson get --help'.\n"}},
		{"get a b", "", output{2, "", "keelson: get: unexpected argument \"b\"\nSee 'keelson get --help'.\n"}},
		{"del a --prefix", "", output{0, "2\n", ""}},
		{"del a", "", output{0, "0\n", ""}},
	} {
		var stdout, stderr bytes.Buffer
		p := command.Program{Args: strings.Fields(c.args), Environ: environ, Stdin: strings.NewReader(c.stdin), Stdout: &stdout, Stderr: &stderr}
		if got := (output{Run(t.Context(), &p), stdout.String(), stderr.String()}); got != c.want {
			t.Errorf("keelson %s: %+v, want %+v", c.args, got, c.want)
		}
	}
}

func TestWatch(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	run(t, environ, "put", "a", "1")
	ctx, interrupt := context.WithTimeout(t.Context(), time.Minute)
	defer interrupt()
	out, in := io.Pipe()
	ended := make(chan int, 1)
	var stderr bytes.Buffer
	p := command.Program{Args: []string{"watch", "--prefix", "", "--rev=2"}, Environ: environ, Stdout: in, Stderr: &stderr}
	go func() {
		ended <- Run(ctx, &p)
		in.Close()
	}()
	run(t, environ, "put", "b", "2")
	run(t, environ, "del", "a")
	want := "PUT\na\n1\nPUT\nb\n2\nDELETE\na\n\n"
	got := make([]byte, len(want))
	if _, err := io.ReadFull(out, got); err != nil || string(got) != want {
		t.Errorf("%q, want %q: %v", got, want, err)
	}
	interrupt()
	if code := <-ended; code != 0 {
		t.Errorf("exit code %d: %s", code, stderr.String())
	}
}

// TestWatchOutlastsAuthEnable checks that a watch with --user logs in when authentication is turned on, and prints each change once.
func TestWatchOutlastsAuthEnable(t *testing.T) {
	endpoint := serveKeys(t)
	environ := []string{"ETCDCTL_ENDPOINTS=" + endpoint, "ETCDCTL_USER=root:secret"}
	ctx, interrupt := context.WithTimeout(t.Context(), time.Minute)
	defer interrupt()
	post := func(path, body string) {
		t.Helper()
		resp, err := http.Post(endpoint+"/v3/auth/"+path, "application/json", strings.NewReader(body))
		if err != nil || resp.Body.Close() != nil || resp.StatusCode != http.StatusOK {
			t.Fatalf("%s: got %v and error %v", path, resp, err)
		}
	}
	post("user/add", `{"name": "root", "password": "secret"}`)
	post("user/grant", `{"user": "root", "role": "root"}`)

	out, in := io.Pipe()
	var stderr bytes.Buffer
	p := command.Program{Args: []string{"watch", "a", "--rev=2"}, Environ: environ, Stdout: in, Stderr: &stderr}
	ended := make(chan int, 1)
	go func() {
		ended <- Run(ctx, &p)
		in.CloseWithError(errors.New(stderr.String()))
	}()
	read := func(want string) {
		t.Helper()
		got := make([]byte, len(want))
		if _, err := io.ReadFull(out, got); err != nil || string(got) != want {
			t.Fatalf("got %q and error %v, want %q", got, err, want)
		}
	}
	run(t, environ, "put", "a", "1")
	read("PUT\na\n1") // the command cannot go on before the last byte is read, so the next put finds it without a watch
	post("enable", "{}")
	run(t, environ, "put", "a", "2")
	read("\nPUT\na\n2\n")
	interrupt()
	if code := <-ended; code != 0 {
		t.Errorf("exit code %d: %s", code, stderr.String())
	}
}
