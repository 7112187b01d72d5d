// Package tls replaces kine's package of the same name.
package tls

import (
	"crypto/tls"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// Config names the PEM files of one side of a connection.
type Config struct {
	// CAFile holds the CAs that a client uses to verify the server.
	CAFile string
	// CertFile and KeyFile are the key pair that this side presents.
	CertFile, KeyFile string
	// SkipVerify makes a client accept any server.
	SkipVerify bool
	// TrustedCAFile makes a server require client certificates signed by the CAs in this file.
	TrustedCAFile string
}

// ClientConfig returns the configuration of a client, or nil if CAFile, CertFile and KeyFile are all empty.
func (c Config) ClientConfig() (*tls.Config, error) {
	if c.CAFile+c.CertFile+c.KeyFile == "" {
		return nil, nil
	}
	return transport.TLSInfo{CertFile: c.CertFile, KeyFile: c.KeyFile, TrustedCAFile: c.CAFile, InsecureSkipVerify: c.SkipVerify}.ClientConfig()
}

// ServerConfig returns the configuration of a server, or nil if there is no certificate.
func (c Config) ServerConfig() (*tls.Config, error) {
	if c.CertFile+c.KeyFile == "" {
		return nil, nil
	}
	return transport.TLSInfo{CertFile: c.CertFile, KeyFile: c.KeyFile, TrustedCAFile: c.TrustedCAFile}.ServerConfig()
}
