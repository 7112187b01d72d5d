package conditions

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// withCertificate starts a server that also has a port with TLS. The cure renews its certificate.
func withCertificate(t *testing.T) (s *server, path string, renew cure) {
	s, path = newServer(t), filepath.Join(t.TempDir(), "server")
	renew = func(string) { assert.OK(t, testcert.SelfSigned("server", testcert.Hosts("127.0.0.1")).Write(path)) }
	renew("")
	s.start("--cert-file="+path+".crt", "--key-file="+path+".key", "--listen-client-urls=http://"+s.Endpoint+",https://"+ports.Address(t))
	s.ready().awaitStatus(status.sound)
	return s, path, renew
}

func certificateExpiring(t *testing.T) (*server, cure) {
	s, path, renew := withCertificate(t)
	assert.OK(t, testcert.SelfSigned("server", func(c *testcert.Cert) {
		c.NotBefore, c.NotAfter = time.Now().AddDate(-1, 0, 0), time.Now().AddDate(0, 0, 20)
	}).Write(path))
	return s, renew
}

func certificateUnusable(t *testing.T) (*server, cure) {
	s, path, renew := withCertificate(t)
	for file, text := range map[string]string{".crt": "no certificate", ".key": testcert.SelfSigned("other").KeyPEM()} {
		assert.OK(t, os.WriteFile(path+file, []byte(text), 0o600))
		s.shows(condition.CertificateUnusable)
		renew("")
	}
	assert.OK(t, os.Remove(path+".crt"))
	return s, renew
}

// checkHangs puts a pipe in place of the note of damaged entries. Reading it waits, as on a mount that does not answer.
func checkHangs(t *testing.T) (*server, cure) {
	s := serve(t)
	s.stop()
	path := filepath.Join(s.DataDir, "member", "suspects")
	assert.OK(t, syscall.Mkfifo(path, 0o600))
	return s.start().ready(), func(string) { assert.OK(t, os.WriteFile(path, nil, 0o600)) }
}
