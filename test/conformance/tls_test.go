package conformance

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"encoding/pem"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// tlsServer is a server that a test restarts repeatedly, each time with different TLS files or flags.
type tlsServer struct {
	t *testing.T
	*process
	pair    listen.KeyPair // a self-signed certificate that the server trusts
	another listen.KeyPair // an untrusted certificate
	dir     string
}

func newTLSServer(t *testing.T) *tlsServer {
	t.Helper()
	s := &tlsServer{t: t, process: start(t, launch.Binary(t, *server), nil), dir: t.TempDir()}
	s.pair, s.another = s.selfSigned(), s.selfSigned()
	return s
}

func (s *tlsServer) selfSigned() listen.KeyPair {
	s.t.Helper()
	pair, err := listen.SelfSigned(s.t.TempDir(), []url.URL{{Scheme: "https", Host: "127.0.0.1"}}, 1)
	if err != nil {
		s.t.Fatal(err)
	}
	return pair
}

func (s *tlsServer) file(name string, parts ...[]byte) string {
	s.t.Helper()
	path := filepath.Join(s.dir, name)
	if err := os.WriteFile(path, slices.Concat(parts...), 0o600); err != nil {
		s.t.Fatal(err)
	}
	return path
}

// restart restarts the server with these flags. The server serves HTTPS unless the flags set other client URLs.
func (s *tlsServer) restart(flags ...string) error {
	s.t.Helper()
	if err := s.Stop(); err != nil {
		s.t.Fatal(err)
	}
	at := "https://" + s.Endpoint
	return s.StartWith(s.t.Context(), slices.Concat(s.flags, []string{"--listen-client-urls=" + at, "--advertise-client-urls=" + at}, flags)...)
}

// getHealth requests /health with pair as the client certificate. An empty pair sends no certificate.
func (s *tlsServer) getHealth(pair listen.KeyPair) error {
	s.t.Helper()
	config := &tls.Config{InsecureSkipVerify: true}
	if pair.CertFile != "" {
		cert, err := tls.LoadX509KeyPair(pair.CertFile, pair.KeyFile)
		if err != nil {
			s.t.Fatal(err)
		}
		config.Certificates = []tls.Certificate{cert}
	}
	client := http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}, Timeout: 10 * time.Second}
	r, err := client.Get("https://" + s.Endpoint + "/health")
	if err == nil {
		r.Body.Close()
	}
	return err
}

// TestTLSFiles tries common formats of certificate files. Keelson must accept every intact file that etcd accepts, and a few more.
func TestTLSFiles(t *testing.T) {
	s := newTLSServer(t)
	cert, key := read(t, s.pair.CertFile), read(t, s.pair.KeyFile)
	block, _ := pem.Decode(cert)
	as := func(kind string, more ...byte) []byte {
		return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: append(bytes.Clone(block.Bytes), more...)})
	}
	for _, c := range []struct {
		what    string
		ca      [][]byte
		notEtcd bool
	}{
		{"as it is", [][]byte{cert}, false},
		{"text around", [][]byte{[]byte("subject=CN = ca\n"), cert, []byte("the end")}, false},
		{"Windows line ends", [][]byte{bytes.ReplaceAll(cert, []byte("\n"), []byte("\r\n"))}, false},
		{"twice", [][]byte{cert, cert}, false},
		{"X509 CERTIFICATE", [][]byte{as("X509 CERTIFICATE")}, false},
		{"TRUSTED CERTIFICATE", [][]byte{as("TRUSTED CERTIFICATE")}, false},
		{"TRUSTED CERTIFICATE with trust data", [][]byte{as("TRUSTED CERTIFICATE", 0x30, 0)}, true},
		{"a byte-order mark", [][]byte{[]byte("\ufeff"), cert}, true},
		{"with its key", [][]byte{key, cert}, true},
	} {
		both := s.file("both.pem", key, cert)
		err := s.restart("--cert-file="+both, "--key-file="+both, "--trusted-ca-file="+s.file("ca.pem", c.ca...))
		if err == nil {
			err = s.getHealth(s.pair)
		}
		if want := !c.notEtcd || *server != "etcd"; (err == nil) != want {
			t.Errorf("%s: error %v, want the opposite outcome", c.what, err)
		}
		if err == nil && s.getHealth(s.another) == nil {
			t.Errorf("%s: an untrusted certificate was accepted", c.what)
		}
	}
	// etcd uses the intact part of a file.
	err := s.restart("--cert-file="+s.pair.CertFile, "--key-file="+s.pair.KeyFile, "--trusted-ca-file="+s.file("ca.pem", cert, cert[:99]))
	if (err == nil) != (*server == "etcd") {
		t.Errorf("a second certificate that is cut off: error %v, want the opposite outcome", err)
	}
}

// TestUnusedTLSFiles checks that TLS files may be missing if no URL needs them.
// The revocation list may be missing if the server does not ask for client certificates.
func TestUnusedTLSFiles(t *testing.T) {
	s := newTLSServer(t)
	plain := []string{"--listen-client-urls=http://" + s.Endpoint, "--advertise-client-urls=http://" + s.Endpoint}
	pair := []string{"--cert-file=" + s.pair.CertFile, "--key-file=" + s.pair.KeyFile}
	for _, flags := range [][]string{
		append(plain, pair[0]),
		append(plain, pair[1]),
		append(plain, "--cert-file=/none", "--key-file=/none", "--trusted-ca-file=/none", "--client-crl-file=/none", "--client-cert-auth"),
		append(pair, "--client-crl-file=/none"),
	} {
		if err := s.restart(flags...); err != nil {
			t.Errorf("start with %s: %v", flags, err)
		}
	}
}

// TestTLSRejections checks the log line about a rejected client.
func TestTLSRejections(t *testing.T) {
	s := newTLSServer(t)
	files := []string{"--cert-file=" + s.pair.CertFile, "--key-file=" + s.pair.KeyFile, "--trusted-ca-file=" + s.pair.CertFile, "--client-cert-auth"}
	for _, c := range []struct {
		client listen.KeyPair
		flags  []string
		want   map[string]any
	}{
		{listen.KeyPair{}, nil, map[string]any{"error": "tls: client didn't provide a certificate"}},
		{s.another, nil, map[string]any{"error": "tls: failed to verify certificate: x509: certificate signed by unknown authority"}},
		{s.pair, []string{"--client-cert-allowed-hostname=other.test"}, map[string]any{
			"error": "client certificate authentication failed", "ip-addresses": []any{"127.0.0.1"}, "dns-names": []any{},
		}},
	} {
		if err := s.restart(append(files, c.flags...)...); err != nil {
			t.Fatal(err)
		}
		before := len(read(t, s.Log))
		if s.getHealth(c.client) == nil {
			t.Errorf("the client was accepted, want %v", c.want)
		}
		line := s.awaitLine("rejected connection on client endpoint", before)
		for key, want := range c.want {
			got := line[key]
			if a, b := jsonOf(t, got), jsonOf(t, want); key == "error" && !strings.HasPrefix(a, strings.TrimSuffix(b, `"`)) || key != "error" && a != b {
				t.Errorf("%s is %s, want %s", key, a, b)
			}
		}
		if !strings.HasPrefix(jsonOf(t, line["remote-addr"]), `"127.0.0.1:`) || line["server-name"] != "" || line["level"] != "warn" {
			t.Errorf("log line %v, want level warn, a loopback remote-addr and an empty server-name", line)
		}
	}
}

// awaitLine waits for a log line with the given message and returns its fields. It skips the log before the byte offset given by from.
func (s *tlsServer) awaitLine(message string, from int) (line map[string]any) {
	s.t.Helper()
	await.Until(s.t, "the log line "+message, func() bool {
		for text := range bytes.Lines(read(s.t, s.Log)[from:]) {
			line = nil
			if json.Unmarshal(text, &line) == nil && line["msg"] == message {
				return true
			}
		}
		return false
	})
	return line
}

func jsonOf(t *testing.T, v any) string {
	t.Helper()
	data, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func read(t *testing.T, path string) []byte {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return data
}
