//go:build machines

package machines

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"
)

const (
	pkiDir               = "/var/lib/keelson/pki"
	clientPort, peerPort = "2379", "2380"
)

// credentials returns a TLS configuration with the files that kube-apiserver has now.
func (k *apiserver) credentials() *tls.Config {
	k.t.Helper()
	pair, err := tls.X509KeyPair(k.read(clientDir+"/client.crt"), k.read(clientDir+"/client.key"))
	k.check(err)
	// Certificates would be sent only to a server that asks for their CA.
	config := &tls.Config{
		RootCAs:              x509.NewCertPool(),
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil },
	}
	config.RootCAs.AppendCertsFromPEM(k.read(clientDir + "/ca.crt"))
	return config
}

// errUnreachable means that a port has taken no connection. That does not count as a refusal.
var errUnreachable = errors.New("the port is unreachable")

// askVersion gets /version, which both ports serve, on a new connection. Without a config it speaks plain HTTP.
// It returns the server's certificate.
func (m *machine) askVersion(port string, config *tls.Config) (*x509.Certificate, error) {
	const timeout = 20 * time.Second
	conn, err := net.DialTimeout("tcp", net.JoinHostPort(m.addr(), port), timeout)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errUnreachable, err)
	}
	defer conn.Close()
	m.check(conn.SetDeadline(time.Now().Add(timeout)))
	var certificate *x509.Certificate
	if config != nil {
		config = config.Clone()
		config.ServerName = m.addr()
		secure := tls.Client(conn, config)
		if err := secure.Handshake(); err != nil {
			return nil, err
		}
		conn, certificate = secure, secure.ConnectionState().PeerCertificates[0]
	}
	_, _ = io.WriteString(conn, "GET /version HTTP/1.0\r\n\r\n") // after a refusal, the read has the better error
	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, errors.New(response.Status)
	}
	return certificate, nil
}

// refusesTLS checks that the member ends a connection with an alert of TLS.
func (m *machine) refusesTLS(who, port string, config *tls.Config) {
	m.t.Helper()
	_, err := m.askVersion(port, config)
	if alert, ok := errors.AsType[*net.OpError](err); !ok || alert.Op != "remote error" {
		m.t.Errorf("%s at port %s of %s: got the error %v, want an alert of TLS", who, port, m.name, err)
	}
}

// demandCertificates checks that neither port serves a caller without a certificate, and that a client cannot use the peer port.
func demandCertificates(k *apiserver, members ...*machine) {
	k.t.Helper()
	client := k.credentials()
	for _, m := range members {
		_, err := m.askVersion(clientPort, client)
		k.check(err)
		for _, port := range []string{clientPort, peerPort} {
			if _, err := m.askVersion(port, nil); err == nil || errors.Is(err, errUnreachable) || errors.Is(err, os.ErrDeadlineExceeded) {
				k.t.Errorf("plain HTTP at port %s of %s: got the error %v, want a refusal", port, m.name, err)
			}
			m.refusesTLS("a caller without a certificate", port, &tls.Config{InsecureSkipVerify: true})
		}
		m.refusesTLS("a client", peerPort, &tls.Config{InsecureSkipVerify: true, GetClientCertificate: client.GetClientCertificate})
	}
}

// renew gives each member a certificate that expires in seconds. Each must serve a new one after that time.
func renew(k *apiserver, members ...*machine) {
	k.t.Helper()
	noRestart := withoutRestart(members...)
	client := k.credentials()
	expiry := time.Now().Add(10 * time.Second)
	before := map[*machine]*x509.Certificate{}
	for _, m := range members {
		certificate, err := m.askVersion(clientPort, client)
		k.check(err)
		before[m] = certificate
		m.shorten(*certificate, expiry)
	}
	time.Sleep(time.Until(expiry))
	for _, m := range members {
		certificate, err := m.askVersion(clientPort, client)
		k.check(err)
		if certificate.Equal(before[m]) || time.Until(certificate.NotAfter) < 300*24*time.Hour {
			k.t.Fatalf("%s has not renewed: its certificate %x expires at %v", m.name, certificate.SerialNumber, certificate.NotAfter)
		}
		k.note("(%s serves a new certificate, which expires on %s)", m.name, certificate.NotAfter.Format(time.DateOnly))
	}
	k.undisturbed(members...)
	noRestart()
}

// shorten replaces server.crt by a certificate that differs only in its expiry and its serial number.
func (m *machine) shorten(certificate x509.Certificate, expiry time.Time) {
	m.t.Helper()
	caAndKey := m.read(pkiDir + "/ca-and-key.pem")
	ca, err := tls.X509KeyPair(caAndKey, caAndKey)
	m.check(err)
	certificate.NotAfter, certificate.SerialNumber = expiry, nil
	der, err := x509.CreateCertificate(rand.Reader, &certificate, ca.Leaf, certificate.PublicKey, ca.PrivateKey)
	m.check(err)
	m.check(os.WriteFile(m.path("/tmp/server.crt"), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
	m.look("cd " + pkiDir + "; install -o keelson -g keelson -m 600 /tmp/server.crt ../short.crt; mv ../short.crt server.crt")
	m.note("(server.crt of %s is replaced by one that expires in seconds)", m.name)
}

// rotateCA changes the CA with commands on the first member.
func rotateCA(k *apiserver, members ...*machine) {
	k.t.Helper()
	first := members[0]
	noRestart := withoutRestart(members...)
	old := k.credentials()

	first.run("keelson cert rotate-ca", "--finish")
	k.undisturbed(members...)
	flags := k.issue(first)
	first.run("keelson cert list", "apiserver")
	// The files are new, but the open connections have the old certificate.
	first.refuse("keelson cert rotate-ca --finish", "apiserver", k.addr())
	k.undisturbed(members...)
	for _, m := range members {
		_, err := m.askVersion(clientPort, old)
		k.check(err)
	}

	k.restart(func() []string { return flags })
	first.run("keelson cert rotate-ca --finish")
	for _, m := range members {
		k.await("the end of the old CA", func(context.Context) error {
			if _, err := m.askVersion(clientPort, old); err == nil {
				return fmt.Errorf("%s accepts the old certificate", m.name)
			}
			return nil
		})
		m.refusesTLS("the old certificate", clientPort, old)

		// etcd's client reads its certificate for each connection, but its CA only once.
		mixed := k.credentials()
		mixed.RootCAs = old.RootCAs
		_, err := m.askVersion(clientPort, mixed)
		k.check(err)
	}
	k.note("(each member refuses the old certificate)")
	demandCertificates(k, members...)
	k.undisturbed(members...)
	protected(members...)
	noRestart()
}
