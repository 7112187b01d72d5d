package listen

import (
	"bytes"
	"encoding/pem"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// TestHalfWrittenFiles truncates each TLS file. The old configuration must stay in use until the file is complete again.
func TestHalfWrittenFiles(t *testing.T) {
	a, other := newAuthority(t), newAuthority(t)
	var log bytes.Buffer
	o := a.options()
	o.TrustedCAFile, o.CRLFile, o.Log = a.File("ca.crt"), a.File("crl"), slog.New(slog.NewTextHandler(&log, nil))
	a.Revoke()
	// Put two CAs in the file, so that it can be truncated and still contain one complete certificate.
	authorities := append(content(t, a.File("ca.crt")), content(t, other.File("ca.crt"))...)
	if err := os.WriteFile(o.TrustedCAFile, authorities, 0o600); err != nil {
		t.Fatal(err)
	}
	server := a.tls(o)
	client, err := LoadClientTLS(o, false)
	if err != nil {
		t.Fatal(err)
	}
	// The server and the client each log two errors: one for the empty file and one for the truncated file.
	const said = 2 * 2
	for _, path := range []string{o.CertFile, o.KeyFile, o.TrustedCAFile, o.CRLFile} {
		whole := content(t, path)
		log.Reset()
		before, clientBefore := server.files.current(), client.Config()
		for _, part := range [][]byte{nil, whole[:len(whole)/3], whole[:len(whole)-30]} {
			if err := os.WriteFile(path, part, 0o600); err != nil {
				t.Fatal(err)
			}
			for range 3 {
				if server.files.current() != before || client.Config() != clientBefore {
					t.Errorf("%s: used with %d bytes of %d", path, len(part), len(whole))
				}
			}
		}
		if lines := strings.Count(log.String(), `error="`+path); lines != said {
			t.Errorf("%s: logged %d times:\n%s", path, lines, log.String())
		}
		if err := os.WriteFile(path, append(whole, '\n'), 0o600); err != nil {
			t.Fatal(err)
		}
		if server.files.current() == before || client.Config() == clientBefore {
			t.Errorf("%s: not used when it was whole again", path)
		}
	}
}

// The intact part of a revocation list would let a revoked client in, and that of a bundle would lock clients out.
func TestPartlyReadableFileStopsTheStart(t *testing.T) {
	a := newAuthority(t)
	o := a.options()
	o.TrustedCAFile, o.CRLFile = a.File("ca.crt"), a.File("crl")
	a.Revoke()
	for _, path := range []string{o.CertFile, o.TrustedCAFile, o.CRLFile} {
		whole := content(t, path)
		if path == o.CRLFile && whole[0] != '-' {
			whole = pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: whole})
		}
		for rest, usable := range map[string]bool{string(whole[:99]): false, "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n": false, "": true} {
			if err := os.WriteFile(path, []byte(string(whole)+rest), 0o600); err != nil {
				t.Fatal(err)
			}
			_, serving := NewTLS(o)
			_, dialing := LoadClientTLS(o, false)
			if (serving == nil) != usable || (dialing == nil) != usable {
				t.Errorf("%s ends with %q: got the errors %v and %v", path, rest, serving, dialing)
			}
		}
		if err := os.WriteFile(path, whole, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func content(t *testing.T, path string) []byte {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// TestUnusableFilesAreLoggedAgain checks that the error about unusable TLS files is logged once a minute.
func TestUnusableFilesAreLoggedAgain(t *testing.T) {
	a := newAuthority(t)
	var log bytes.Buffer
	o := a.options()
	o.Log = slog.New(slog.NewTextHandler(&log, nil))
	files := a.tls(o).files
	if err := os.WriteFile(o.CertFile, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	simtime.Test(t, func(t *testing.T) {
		for range 120 {
			files.current()
			time.Sleep(time.Second)
		}
	})
	if n := strings.Count(log.String(), "cannot be used"); n != 2 {
		t.Errorf("%d lines in two minutes, want 2:\n%s", n, log.String())
	}
}
