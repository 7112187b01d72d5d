package listen

import (
	"crypto/tls"
	"encoding/json"
	"io"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// logLines returns a logger, and a function that waits for its next line.
func logLines(t *testing.T) (*slog.Logger, func() map[string]any) {
	t.Helper()
	r, w := io.Pipe()
	t.Cleanup(func() { r.Close() })
	lines := json.NewDecoder(r)
	return slog.New(slog.NewJSONHandler(w, nil)), func() map[string]any {
		t.Helper()
		var line map[string]any
		if err := lines.Decode(&line); err != nil {
			t.Fatal(err)
		}
		return line
	}
}

// TestRejectedConnections checks that rejected connections are logged with etcd's messages. Scripts search for these texts.
func TestRejectedConnections(t *testing.T) {
	a := newAuthority(t)
	a.Issue("elsewhere", "192.0.2.1", "nowhere.invalid")
	a.Issue("nobody")
	gone := a.Issue("gone", "127.0.0.1")
	b := newAuthority(t)
	b.Issue("foreign", "127.0.0.1")
	foreign := a.client("")
	foreign.Certificates = b.client("foreign").Certificates
	old := newAuthority(t)
	old.Issue("old", "127.0.0.1")
	old.Save("ca", testcert.Root("ca", testcert.Like(old.CA), testcert.Expired))
	late := a.client("")
	late.Certificates = old.client("old").Certificates
	o := a.options()
	o.TrustedCAFile, o.CRLFile, o.CheckRemoteSAN = a.File("ca.crt"), a.File("crl"), true
	a.Revoke(gone)
	if err := os.WriteFile(o.TrustedCAFile, append(content(t, old.File("ca.crt")), content(t, o.TrustedCAFile)...), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		what, error string
		client      *tls.Config
		ips, names  int // expected list lengths; -1: the line has no such list
		change      func(*TLSOptions)
	}{
		{"no certificate", "tls: client didn't provide a certificate", a.client(""), -1, -1, nil},
		{"another authority", "tls: failed to verify certificate: x509: certificate signed by unknown authority", foreign, -1, -1, nil},
		{"an expired authority", "tls: failed to verify certificate: x509: certificate has expired or is not yet valid", late, -1, -1, nil},
		{"another host", `tls: "127.0.0.1" does not match any of DNSNames ["nowhere.invalid"] (lookup nowhere.invalid`, a.client("elsewhere"), 1, 1, nil},
		{"revoked", "transport: certificate serial ", a.client("gone"), 1, 0, nil},
		{"a name", "client certificate authentication failed", a.client("nobody"), 0, 0, func(o *TLSOptions) { o.AllowedCNs = []string{"somebody"} }},
		{"a host name", "client certificate authentication failed", a.client("elsewhere"), 1, 1, func(o *TLSOptions) { o.AllowedHostnames = []string{"somewhere.invalid"} }},
	} {
		o := o
		if c.change != nil {
			c.change(&o)
		}
		log, next := logLines(t)
		listeners := open(t, Options{TLS: a.tls(o)}, "https://127.0.0.1:0")
		serve(t, listeners, func(o *ServerOptions) { o.Log = log })
		conn, err := tls.Dial("tcp", listeners[0].Addr().String(), c.client)
		if err == nil {
			defer conn.Close()
		}
		line := next()
		text, _ := line["error"].(string)
		if line["msg"] != "rejected connection on client endpoint" || line["level"] != "WARN" || !strings.HasPrefix(text, c.error) ||
			line["server-name"] != "localhost" || !strings.HasPrefix(line["remote-addr"].(string), "127.0.0.1:") {
			t.Errorf("%s: got log line %v, want etcd's warning about a rejected connection", c.what, line)
		}
		for key, want := range map[string]int{"ip-addresses": c.ips, "dns-names": c.names} {
			list, ok := line[key].([]any)
			if ok != (want >= 0) || len(list) != max(want, 0) {
				t.Errorf("%s: the log field %s has the wrong entries: %v", c.what, key, line[key])
			}
		}
	}
}

func TestRejectionsAreBounded(t *testing.T) {
	var r logging.RateLimit
	now := time.Now()
	lines := 0
	for range 1000 {
		now = now.Add(time.Millisecond)
		if _, ok := r.Admit(now, maxRejections, rejectionPeriod); ok {
			lines++
		}
	}
	if lines != maxRejections {
		t.Errorf("%d lines were admitted, want maxRejections", lines)
	}
	if missing, ok := r.Admit(now.Add(rejectionPeriod), maxRejections, rejectionPeriod); !ok || missing != 1000-maxRejections {
		t.Errorf("first line of the next period: admit = %d, %v; want the suppressed count, true", missing, ok)
	}
	if missing, ok := r.Admit(now.Add(rejectionPeriod), maxRejections, rejectionPeriod); !ok || missing != 0 {
		t.Errorf("second line of the next period: admit = %d, %v; want 0, true", missing, ok)
	}
}
