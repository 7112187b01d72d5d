package pgclient

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/pemfile"
)

// applyDialer applies requirepeer, the keepalives and the TCP timeout. Their defaults detect within 11 s that a database has
// disappeared silently. As in libpq, a value of 0 selects the system's default.
func (p params) applyDialer(config *pgconn.Config) error {
	n := map[string]int{"keepalives": 1, "keepalives_idle": 5, "keepalives_interval": 2, "keepalives_count": 3, "tcp_user_timeout": 10_000}
	for name, otherwise := range n {
		var err error
		if n[name], err = p.number(name, otherwise); err != nil {
			return err
		}
	}
	seconds := func(name string) time.Duration { return time.Duration(cmp.Or(n[name], -1)) * time.Second }
	d := net.Dialer{
		KeepAlive: -1, // off, unless KeepAliveConfig turns them on
		KeepAliveConfig: net.KeepAliveConfig{
			Enable: n["keepalives"] != 0, Idle: seconds("keepalives_idle"), Interval: seconds("keepalives_interval"), Count: cmp.Or(n["keepalives_count"], -1),
		},
		Control: func(network, _ string, c syscall.RawConn) error {
			if network == "unix" {
				return nil
			}
			return control(c, func(fd int) error {
				return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, n["tcp_user_timeout"])
			})
		},
	}
	peer := p["requirepeer"]
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		c, err := d.DialContext(ctx, network, address)
		if socket, ok := c.(*net.UnixConn); ok && peer != "" {
			if err := checkPeer(socket, peer); err != nil {
				return nil, errors.Join(&ParamError{"requirepeer", err}, c.Close())
			}
		}
		return c, err
	}
	return nil
}

func control(c syscall.RawConn, fn func(fd int) error) (err error) {
	cerr := c.Control(func(fd uintptr) { err = fn(int(fd)) })
	return errors.Join(cerr, err)
}

// checkPeer returns an error unless the process at the other end runs as the named user.
func checkPeer(c *net.UnixConn, name string) error {
	want, err := user.Lookup(name)
	if err != nil {
		return err
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	return control(raw, func(fd int) error {
		peer, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
		if err == nil && strconv.FormatUint(uint64(peer.Uid), 10) != want.Uid {
			return fmt.Errorf("the database runs as the user %d, not as %s", peer.Uid, name)
		}
		return err
	})
}

// applyTLS applies the limits of the TLS version, and the revocation lists.
func (p params) applyTLS(config *pgconn.Config) error {
	lowest, err := p.tlsVersion("ssl_min_protocol_version")
	if err != nil {
		return err
	}
	highest, err := p.tlsVersion("ssl_max_protocol_version")
	if err != nil {
		return err
	}
	for _, a := range attempts(config) {
		if a.TLSConfig == nil {
			continue
		}
		lists, err := p.revocationLists()
		if err != nil {
			return err
		}
		a.TLSConfig.MinVersion, a.TLSConfig.MaxVersion = lowest, highest
		if len(lists) > 0 {
			a.TLSConfig.VerifyConnection = func(s tls.ConnectionState) error { return checkRevoked(s.PeerCertificates, lists) }
		}
	}
	return nil
}

// tlsVersion returns the version that a parameter names, or 0 if the parameter is not set.
func (p params) tlsVersion(name string) (uint16, error) {
	version, ok := map[string]uint16{
		"": 0, "tlsv1": tls.VersionTLS10, "tlsv1.1": tls.VersionTLS11, "tlsv1.2": tls.VersionTLS12, "tlsv1.3": tls.VersionTLS13,
	}[strings.ToLower(p[name])]
	if !ok {
		return 0, refuse(name, "the value must be TLSv1, TLSv1.1, TLSv1.2 or TLSv1.3")
	}
	return version, nil
}

// hashedList matches the names that "openssl rehash" gives to revocation lists.
var hashedList = regexp.MustCompile(`^[0-9a-f]{8}\.r[0-9]+$`)

// revocationLists reads the lists that sslcrl and sslcrldir name.
func (p params) revocationLists() (lists []*x509.RevocationList, err error) {
	if file := p["sslcrl"]; file != "" {
		if lists, err = readLists(file); err != nil {
			return nil, &ParamError{"sslcrl", err}
		}
	}
	dir := p["sslcrldir"]
	if dir == "" {
		return lists, nil
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, &ParamError{"sslcrldir", err}
	}
	if files = slices.DeleteFunc(files, func(f os.DirEntry) bool { return !hashedList.MatchString(f.Name()) }); len(files) == 0 {
		return nil, refuse("sslcrldir", "%s has no revocation list with a hashed name: run openssl rehash on it", dir)
	}
	for _, f := range files {
		more, err := readLists(filepath.Join(dir, f.Name()))
		if err != nil {
			return nil, &ParamError{"sslcrldir", err}
		}
		lists = append(lists, more...)
	}
	return lists, nil
}

// readLists reads a PEM file with at least one revocation list.
func readLists(file string) (lists []*x509.RevocationList, err error) {
	text, err := os.ReadFile(file)
	if err = cmp.Or(err, pemfile.Check(file)); err != nil {
		return nil, err
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "X509 CRL" {
			continue
		}
		list, err := x509.ParseRevocationList(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		lists = append(lists, list)
	}
	if len(lists) == 0 {
		return nil, fmt.Errorf("%s has no BEGIN X509 CRL", file)
	}
	return lists, nil
}

// checkRevoked returns an error if a list names one of the certificates. The lists' signatures are not checked: the operator has
// supplied the lists, and they can only refuse a certificate.
func checkRevoked(chain []*x509.Certificate, lists []*x509.RevocationList) error {
	for _, cert := range chain {
		listed := func(e x509.RevocationListEntry) bool { return e.SerialNumber.Cmp(cert.SerialNumber) == 0 }
		for _, list := range lists {
			if bytes.Equal(list.RawIssuer, cert.RawIssuer) && slices.ContainsFunc(list.RevokedCertificateEntries, listed) {
				return fmt.Errorf("the database's certificate %s is revoked", cert.Subject)
			}
		}
	}
	return nil
}
