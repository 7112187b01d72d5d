package conditions

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// withCertificate starts a server that also has a port with TLS. The function renews its certificate.
func withCertificate(t *testing.T) (s *server, path string, renew func()) {
	s, path = newServer(t), filepath.Join(t.TempDir(), "server")
	renew = func() { assert.OK(t, testcert.SelfSigned("server", testcert.Hosts("127.0.0.1")).Write(path)) }
	renew()
	s.start("--cert-file="+path+".crt", "--key-file="+path+".key", "--listen-client-urls=http://"+s.Endpoint+",https://"+ports.Address(t))
	s.ready().awaitStatus(status.sound)
	return s, path, renew
}

var _ = bringsAbout(condition.CertificateExpiring, certificateExpiring)

func certificateExpiring(t *testing.T) situation {
	s, path, renew := withCertificate(t)
	assert.OK(t, testcert.SelfSigned("server", func(c *testcert.Cert) {
		c.NotBefore, c.NotAfter = time.Now().AddDate(-1, 0, 0), time.Now().AddDate(0, 0, 20)
	}).Write(path))
	return situation{server: s, hands: operator.Hands{remedy.ActionRenew: operator.Only(t, path+".crt", renew)}}
}

var _ = bringsAbout(condition.CertificateUnusable,
	renewedByOtherCA, spoiled(".crt", os.Remove),
	spoiled(".crt", func(path string) error { return os.WriteFile(path, []byte("no certificate"), 0o600) }),
	spoiled(".key", func(path string) error {
		return os.WriteFile(path, []byte(testcert.SelfSigned("other").KeyPEM()), 0o600)
	}))

// renewedByOtherCA has an operator who touches only the certificate and its key. The clients' CA has not changed.
func renewedByOtherCA(t *testing.T) situation {
	s, dir, ca := newServer(t), t.TempDir(), testcert.Root("ca")
	path := filepath.Join(dir, "server")
	renew := func(by *testcert.Cert) { assert.OK(t, by.Server("server", testcert.Hosts("127.0.0.1")).Write(path)) }
	assert.OK(t, ca.Write(filepath.Join(dir, "ca")))
	renew(ca)
	s.start("--cert-file="+path+".crt", "--key-file="+path+".key", "--trusted-ca-file="+filepath.Join(dir, "ca.crt"),
		"--listen-client-urls=http://"+s.Endpoint+",https://"+ports.Address(t))
	s.ready().awaitStatus(status.sound)
	renew(testcert.Root("staging"))
	return situation{server: s, hands: operator.Hands{remedy.ActionCorrect: operator.Only(t, path+".crt and "+path+".key", func() { renew(ca) })}}
}

// spoiled changes one of the TLS files. The operator has a copy of both.
func spoiled(file string, spoil func(path string) error) func(*testing.T) situation {
	return func(t *testing.T) situation {
		s, path, _ := withCertificate(t)
		copies := map[string][]byte{}
		for _, name := range []string{path + ".crt", path + ".key"} {
			data, err := os.ReadFile(name)
			assert.OK(t, err)
			copies[name] = data
		}
		assert.OK(t, spoil(path+file))
		putBack := func(step remedy.Step, _ string) {
			if step.Target != path+file {
				t.Fatalf("%s has not changed", step.Target)
			}
			assert.OK(t, os.WriteFile(step.Target, copies[step.Target], 0o600))
		}
		return situation{server: s, hands: operator.Hands{remedy.ActionPutBack: putBack, remedy.ActionCorrect: putBack}}
	}
}

var _ = bringsAbout(condition.CheckHangs, checkHangs)

// checkHangs puts a pipe in place of the note of damaged entries. Reading it waits, as on a mount that does not answer.
func checkHangs(t *testing.T) situation {
	s := serve(t)
	s.stop()
	path := filepath.Join(s.DataDir, "member", "suspects")
	assert.OK(t, syscall.Mkfifo(path, 0o600))
	return situation{server: s.start().ready(), byHand: func() { assert.OK(t, os.WriteFile(path, nil, 0o600)) }}
}
