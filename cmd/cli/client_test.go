package cli

import (
	"bytes"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/server/listen"
)

// client parses client options from arguments and environment variables.
func client(t *testing.T, environ []string, args ...string) *resolve.Client {
	t.Helper()
	o := &resolve.Client{}
	f := command.NewFlags(&command.Program{Environ: environ})
	o.Define(f)
	if _, err := f.Parse(args); err != nil {
		t.Fatal(err)
	}
	return o
}

// TestClientOptions checks that a flag overrides its environment variable, and the variable overrides the default.
func TestClientOptions(t *testing.T) {
	o := client(t, nil)
	if want := (etcdclient.Options{Endpoints: "127.0.0.1:2379", Plain: true, DialTimeout: 5 * time.Second, KeepaliveTime: 2 * time.Second, KeepaliveTimeout: 6 * time.Second}); o.Options != want {
		t.Errorf("unexpected result: %+v", o)
	}
	o = client(t, []string{
		"ETCDCTL_ENDPOINTS=a:1,b:2", "ETCDCTL_CACERT=ca", "ETCDCTL_CERT=cert", "ETCDCTL_KEY=key", "ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true", "ETCDCTL_INSECURE_TRANSPORT=false",
		"ETCDCTL_USER=ann", "ETCDCTL_PASSWORD=secret", "ETCDCTL_DIAL_TIMEOUT=1s", "ETCDCTL_KEEPALIVE_TIME=11s", "ETCDCTL_KEEPALIVE_TIMEOUT=12s",
	}, "--key", "other", "--dial-timeout", "3s")
	if want := (etcdclient.Options{
		Endpoints: "a:1,b:2", CAFile: "ca", CertFile: "cert", KeyFile: "other", SkipVerify: true, User: "ann", Password: "secret",
		DialTimeout: 3 * time.Second, KeepaliveTime: 11 * time.Second, KeepaliveTimeout: 12 * time.Second,
	}); o.Options != want {
		t.Errorf("unexpected result: %+v", o)
	}
}

func TestClientTarget(t *testing.T) {
	for _, c := range []struct {
		endpoint, args, target string
		secure                 bool
	}{
		{"host:1", "", "passthrough:///host:1", false},
		{"host:1", "--cacert=f", "passthrough:///host:1", true},
		{"host:1", "--cert=f", "passthrough:///host:1", true},
		{"host:1", "--insecure-skip-tls-verify", "passthrough:///host:1", true},
		{"host:1", "--insecure-transport=false", "passthrough:///host:1", true},
		{"http://host:1/", "--cacert=f", "passthrough:///host:1", false},
		{"https://host:1", "", "passthrough:///host:1", true},
		{"unix:///run/k.sock", "", "unix:/run/k.sock", false},
		{"unixs://localhost:7", "", "unix:localhost:7", true},
		{"ftp://host:1", "", "", false},
		{"", "", "", false},
		{"http://", "", "", false},
	} {
		target, secure, err := client(t, nil, strings.Fields(c.args)...).Target(c.endpoint)
		if target != c.target || secure != c.secure || (err == nil) != (c.target != "") {
			t.Errorf("endpoint %q, flags %s: unexpected target %q, TLS %v or error %v", c.endpoint, c.args, target, secure, err)
		}
	}
}

// TestClientConnect checks that the client uses the first endpoint (TCP or Unix) that works. If all fail, the error must list them all.
func TestClientConnect(t *testing.T) {
	l, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	pb.RegisterMaintenanceServer(server, &fakeSource{version: "over the socket"})
	go func() { _ = server.Serve(l) }()
	defer server.Stop()
	tcp, socket := serveSource(t, &fakeSource{version: "over TCP"}), "unix://"+l.Addr().String()
	for endpoints, want := range map[string]string{
		tcp:                             "over TCP",
		socket:                          "over the socket",
		"127.0.0.1:1," + tcp:            "over TCP",
		"127.0.0.1:1, http://" + tcp:    "over TCP",
		socket + "," + tcp:              "over the socket",
		"ftp://x," + socket + "," + tcp: "over the socket",
	} {
		conn, resp, err := client(t, []string{longDial}, "--endpoints", endpoints).Connect(t.Context())
		if err != nil {
			t.Errorf("connect to %s: %v", endpoints, err)
			continue
		}
		if resp.Version != want {
			t.Errorf("%s: the wrong server answered, with version %q", endpoints, resp.Version)
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
	}
	_, _, err = client(t, []string{longDial}, "--endpoints", "127.0.0.1:1,ftp://x").Connect(t.Context())
	if err == nil || !strings.Contains(err.Error(), "127.0.0.1:1: ") || !strings.Contains(err.Error(), "ftp://x: ") {
		t.Error(err)
	}
}

// TestClientUsage checks that invalid client flags are usage errors.
func TestClientUsage(t *testing.T) {
	file := filepath.Join(t.TempDir(), "saved.db")
	for text, c := range map[string]struct{ env, args []string }{
		"ETCDCTL_DIAL_TIMEOUT":    {[]string{"ETCDCTL_DIAL_TIMEOUT=soon"}, nil},
		"ETCDCTL_COMMAND_TIMEOUT": {[]string{"ETCDCTL_COMMAND_TIMEOUT=soon"}, nil},
		"must be given together":  {nil, []string{"--cert", "c"}},
		"has no password":         {nil, []string{"--user", "ann"}},
		"has no address":          {nil, []string{"--endpoints="}},
		"one selected node":       {nil, []string{"--endpoints", "a:1,b:2"}},
	} {
		o := run(t, c.env, append([]string{"snapshot", "save", file}, c.args...)...)
		if o.code != 2 || o.stdout != "" || !strings.Contains(o.stderr, text) {
			t.Errorf("want %q: %+v", text, o)
		}
	}
}

// TestClientTLSFiles checks that commands accept the same PEM forms as the server. An error must name the flag.
func TestClientTLSFiles(t *testing.T) {
	pair, err := listen.SelfSigned(t.TempDir(), []url.URL{{Host: "127.0.0.1"}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	windows := func(path string) string {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		data = append([]byte("\ufeff"), bytes.ReplaceAll(data, []byte("\n"), []byte("\r\n"))...)
		if err := os.WriteFile(path+".windows", data, 0o600); err != nil {
			t.Fatal(err)
		}
		return path + ".windows"
	}
	cert, key := windows(pair.CertFile), windows(pair.KeyFile)
	config, err := client(t, nil, "--cacert="+cert, "--cert="+cert, "--key="+key).TLS()
	if err != nil || config.RootCAs == nil || config.GetClientCertificate == nil {
		t.Errorf("tls() = %+v, %v; want a CA and a client certificate", config, err)
	}
	for want, args := range map[string][]string{
		"--cacert: ":         {"--cacert=" + key},
		"--cert and --key: ": {"--cert=" + key, "--key=" + cert},
	} {
		if _, err := client(t, nil, args...).TLS(); err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("want an error that begins with %s, got %v", want, err)
		}
	}
}
