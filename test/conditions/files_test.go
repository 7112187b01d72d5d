package conditions

import (
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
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

func (s *server) startKine() (file string) {
	file = filepath.Join(s.DataDir, "state.db")
	s.startAs(launch.Verbatim, "kine", "--endpoint=sqlite://"+file, "--listen-address="+s.Endpoint, "--metrics-bind-address="+s.metrics).ready()
	assert.OK(s.t, s.AwaitLog(s.t.Context(), "Kine available"))
	return file
}

// awaitInFile writes a key, and waits until kine's file has that write.
func (s *server) awaitInFile(file string) {
	query := fmt.Sprint("SELECT COUNT(*) FROM kine WHERE id = ", s.put("k", 1))
	await.Until(s.t, "the write in kine's file", func() bool {
		count, err := kinetest.Database{File: file}.Try(s.t, query)
		return err == nil && count == "1"
	})
}

// kinePutBack first removes the file, and then puts a copy in its place.
func kinePutBack(t *testing.T) (*server, cure) {
	s := newServer(t)
	file := s.startKine()
	kinetest.Database{File: file}.Query(t, "VACUUM INTO '"+file+".copy'")
	assert.OK(t, os.Remove(file))
	paste(t, s.shows(condition.KinePutBack))
	s.ends(condition.KinePutBack)
	assert.OK(t, os.Rename(file+".copy", file))
	return s, func(command string) {
		paste(t, command)
		s.awaitInFile(file)
	}
}

// kineUnnoted keeps the write lock of the file, as a forgotten sqlite3 does.
func kineUnnoted(t *testing.T) (*server, cure) {
	s := newServer(t)
	file := s.startKine()
	db, err := sql.Open("sqlite3", file+"?_txlock=immediate")
	assert.OK(t, err)
	t.Cleanup(func() { db.Close() })
	tx, err := db.BeginTx(t.Context(), nil)
	assert.OK(t, err)
	s.put("k", 1)
	return s, func(string) {
		assert.OK(t, tx.Rollback())
		s.awaitInFile(file)
	}
}

// checkHangs puts a pipe in place of the note of damaged entries. Reading it waits, as on a mount that does not answer.
func checkHangs(t *testing.T) (*server, cure) {
	s := serve(t)
	s.stop()
	path := filepath.Join(s.DataDir, "member", "suspects")
	assert.OK(t, syscall.Mkfifo(path, 0o600))
	return s.start().ready(), func(string) { assert.OK(t, os.WriteFile(path, nil, 0o600)) }
}
