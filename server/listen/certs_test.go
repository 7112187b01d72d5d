package listen

import (
	"crypto/tls"
	"testing"

	"github.com/keelson-io/keelson/test/kit/testcert"
)

// authority makes the TLS settings of servers and clients from the files of one CA.
type authority struct {
	*testcert.Dir
	t *testing.T
}

func newAuthority(t *testing.T) *authority { return &authority{testcert.NewDir(t, t.TempDir()), t} }

// options issues the certificate "server" and returns options that use it.
func (a *authority) options() TLSOptions {
	a.Issue("server", "127.0.0.1", "::1", "localhost")
	return TLSOptions{CertFile: a.File("server.crt"), KeyFile: a.File("server.key")}
}

func (a *authority) tls(o TLSOptions) *TLS {
	a.t.Helper()
	t, err := NewTLS(o)
	if err != nil {
		a.t.Fatal(err)
	}
	return t
}

// client returns a configuration that trusts the authority and presents the named certificate, if any.
func (a *authority) client(name string) *tls.Config {
	a.t.Helper()
	config := &tls.Config{RootCAs: a.CA.Pool(), ServerName: "localhost"}
	if name != "" {
		pair, err := tls.LoadX509KeyPair(a.File(name+".crt"), a.File(name+".key"))
		if err != nil {
			a.t.Fatal(err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config
}
