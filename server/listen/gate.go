package listen

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
)

// Gate judges a listener's TLS connections beyond what its files say. Its methods must be safe for concurrent use.
type Gate interface {
	// Admit is called during a handshake, after the client's certificate has been verified. An error refuses the client.
	Admit(tls.ConnectionState) error
	// Watch is called after the handshake, and may refuse too. The gate may call hangUp at any later time, but not from within Watch.
	// The server calls closed once, when the connection has ended.
	Watch(state tls.ConnectionState, remote net.Addr, hangUp func()) (closed func(), _ error)
	// Side returns a TLS configuration if the gate serves this connection itself, and otherwise nil.
	Side(*tls.ClientHelloInfo) *tls.Config
	// ServeSide gets such a connection after its handshake. It is closed afterwards, and never reaches gRPC or HTTP.
	ServeSide(context.Context, *tls.Conn)
}

// errServedAside ends a connection that the gate has served.
var errServedAside = errors.New("the gate has served the connection")

// withSide returns the configuration for one handshake. It sets aside if the gate takes the connection.
func (t *TLS) withSide(aside *bool) *tls.Config {
	config := t.ServerConfig()
	if t.options.Gate == nil {
		return config
	}
	usual := config.GetConfigForClient
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if side := t.options.Gate.Side(hello); side != nil {
			*aside = true
			return side, nil
		}
		return usual(hello)
	}
	return config
}
