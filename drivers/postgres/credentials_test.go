package postgres

import (
	"errors"
	"io/fs"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testcert"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// install copies a client's TLS files into dir.
func install(t *testing.T, dir string, from pg.TLSFiles) {
	t.Helper()
	for name, path := range map[string]string{"ca.crt": from.CA, "client.crt": from.Cert, "client.key": from.Key} {
		b, err := os.ReadFile(path)
		if err == nil {
			err = os.WriteFile(filepath.Join(dir, name), b, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// reconnects closes all connections of a log, and then appends through a new connection.
func reconnects(t *testing.T, s *pg.Server, l *running, id byte) {
	t.Helper()
	if _, err := s.TerminateBackends(t.Context()); err != nil { // including the LISTEN connection
		t.Fatal(err)
	}
	l.pool.Reset() // drop the broken connections: an append on one would have an unknown outcome
	put(t, l, id)
}

// After the CA and all certificates are rotated, new connections use the new files, in every sslmode and for every host.
func TestRenewedCertificates(t *testing.T) {
	slow.Test(t)
	s := pg.Run(t, pg.Options{TLS: true})
	gone, err := pg.StartProxy(s)
	if err != nil {
		t.Fatal(err)
	}
	defer gone.Close()
	gone.Refuse()
	dir := t.TempDir()
	install(t, dir, s.TLSFiles())
	files := url.Values{"sslrootcert": {dir + "/ca.crt"}, "sslcert": {dir + "/client.crt"}, "sslkey": {dir + "/client.key"}}.Encode()
	host, port, _ := strings.Cut(s.Address(), ":")
	var log testlog.Log
	logger := slog.New(slog.NewTextHandler(&log, nil))
	var logs []*running
	for name, url := range map[string]string{
		"full":     "postgres://" + pg.TLSUser + "@" + s.Address() + "/postgres?sslmode=verify-full&" + files,
		"ca":       "postgres://" + pg.TLSUser + "@" + s.Address() + "/postgres?sslmode=verify-ca&" + files,
		"hosts":    "postgres://" + pg.TLSUser + "@" + gone.Address() + "," + s.Address() + "/postgres?sslmode=verify-full&" + files,
		"keywords": "host=" + host + " port=" + port + " user=" + pg.TLSUser + " dbname=postgres sslmode=verify-full sslrootcert='" + dir + "/ca.crt' sslcert=" + dir + "/client.crt sslkey = " + dir + "/client.key",
	} {
		l := open(t, Options{URL: url, Name: name, Logger: logger})
		put(t, l, 1)
		logs = append(logs, l)
	}
	renewed, err := s.RenewTLS(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	install(t, dir, renewed)
	for _, l := range logs {
		reconnects(t, s, l, 2)
	}
	if strings.Contains(log.String(), "stays in use") {
		t.Errorf("valid files were refused:\n%s", log.String())
	}
	// If a file becomes unusable, its previous content stays in use.
	for i, spoil := range []func() error{
		func() error { return os.Truncate(dir+"/ca.crt", 100) },
		func() error { return os.Truncate(dir+"/client.key", 0) },
		func() error { return os.Remove(dir + "/client.crt") },
	} {
		if err := spoil(); err != nil {
			t.Fatal(err)
		}
		for _, l := range logs {
			reconnects(t, s, l, byte(i+3))
		}
		install(t, dir, renewed)
		for _, l := range logs {
			reconnects(t, s, l, byte(i+13))
		}
	}
	if n := strings.Count(log.String(), "stays in use"); n < len(logs) {
		t.Errorf("%d warnings of files that cannot be used:\n%s", n, log.String())
	}
	// Empty the key file just after the URL is parsed. The previous certificate must stay in use.
	l := logs[0]
	parsed, _, err := l.opts.parse()
	if err = errors.Join(err, os.Truncate(dir+"/client.key", 0)); err != nil {
		t.Fatal(err)
	}
	l.credentials.mu.Lock()
	l.configure(parsed)
	l.credentials.mu.Unlock()
	if len(parsed.TLSConfig.Certificates) != 1 {
		t.Error("the last certificate was not kept")
	}
	install(t, dir, renewed)
	if err := os.Remove(dir + "/ca.crt"); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(t.Context(), logs[0].opts); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("opened without the authority's certificate: got %v, want ErrNotExist", err)
	}
}

// A password can be rotated in every kind of file that holds one.
func TestRenewedPassword(t *testing.T) {
	slow.Test(t)
	s := pg.Run(t, pg.Options{})
	dir := t.TempDir()
	home, service, own, passfile := filepath.Join(dir, ".pgpass"), filepath.Join(dir, "services"), filepath.Join(dir, "password"), filepath.Join(dir, "passfile")
	t.Setenv("HOME", dir)
	host, port, _ := strings.Cut(s.Address(), ":")
	write := func(path, text string) {
		t.Helper()
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	renew := func(password string) {
		t.Helper()
		if _, err := s.QueryIn(t.Context(), "postgres", "ALTER ROLE renewed PASSWORD '"+password+"'"); err != nil {
			t.Fatal(err)
		}
		write(own, password+"\n")
		write(home, "*:*:*:renewed:"+password+"\n")
		write(passfile, "*:*:*:renewed:"+password+"\n")
		write(service, "[keelson]\nhost="+host+"\nport="+port+"\ndbname=postgres\nuser=renewed\npassword="+password+"\n")
	}
	if _, err := s.Query(t.Context(), "CREATE ROLE renewed LOGIN; GRANT CREATE ON DATABASE postgres TO renewed"); err != nil {
		t.Fatal(err)
	}
	renew("first")
	bare := "postgres://renewed@" + s.Address() + "/postgres?sslmode=disable"
	var logs []*running
	for name, o := range map[string]Options{
		"file":     {URL: bare, PasswordFile: own},
		"home":     {URL: bare},
		"passfile": {URL: bare + "&passfile=" + passfile},
		"service":  {URL: "service=keelson sslmode=disable servicefile=" + service},
	} {
		o.Name = name
		l := open(t, o)
		put(t, l, 1)
		logs = append(logs, l)
	}
	renew("second")
	for _, l := range logs {
		reconnects(t, s, l, 2)
	}
	// Empty the files, as happens briefly when they are rewritten. The previous password must stay in use.
	for _, path := range []string{own, home, passfile, service} {
		write(path, "")
	}
	for _, l := range logs {
		reconnects(t, s, l, 3)
	}
	renew("third")
	for _, l := range logs {
		reconnects(t, s, l, 4)
	}
}

// The error for an unusable CA file names the file and the expected format.
func TestUnusableCAFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "ca.crt")
	if err := os.WriteFile(path, []byte("-----BEGIN TRUSTED CERTIFICATE-----\nMAA=\n-----END TRUSTED CERTIFICATE-----\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	_, _, err := Options{URL: "postgres://127.0.0.1/?sslmode=verify-full&sslrootcert=" + path}.parse()
	if err == nil || !strings.Contains(err.Error(), "sslrootcert "+path+" has no readable BEGIN CERTIFICATE") {
		t.Error(err)
	}
}

func TestPartlyReadableTLSFile(t *testing.T) {
	ca := testcert.Root("a")
	key := filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(key, []byte(ca.KeyPEM()), 0o600); err != nil {
		t.Fatal(err)
	}
	for param, whole := range map[string]string{"sslrootcert": ca.PEM(), "sslcrl": ca.RevocationList(), "sslkey=" + key + "&sslcert": ca.PEM()} {
		for text, usable := range map[string]bool{whole: true, whole + whole[:99]: false} {
			path := filepath.Join(t.TempDir(), "file")
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			if _, _, err := (Options{URL: "postgres://127.0.0.1/?sslmode=require&" + param + "=" + path}).parse(); (err == nil) != usable {
				t.Errorf("%s with %d of its blocks' bytes: got the error %v", param, len(text), err)
			}
		}
	}
}
