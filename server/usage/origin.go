package usage

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"net/netip"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
)

// This file tells where a gRPC call comes from, also if it came through the JSON gateway. The result is for reports. It must not decide on
// rights.

// Origin is the other end of a call.
type Origin struct {
	// Certificate is the Common Name of the verified client certificate, or "".
	Certificate string
	// Address is the zero Addr for a Unix socket.
	Address netip.Addr
}

// metadataKey has two values: the address, and the certificate's name. A client can send it too. So Of believes it only on a
// connection within the process, and takes the last values, which are the gateway's.
const metadataKey = "keelson-origin-bin"

// OriginMetadata returns the metadata that the gateway must add to its call for r, after the metadata from r's headers.
func OriginMetadata(_ context.Context, r *http.Request) metadata.MD {
	return metadata.Pairs(metadataKey, r.RemoteAddr, metadataKey, commonName(r.TLS))
}

// OriginOf returns the origin of the call in ctx. The second result is false if the server has made the call by itself, as it does for locks.
func OriginOf(ctx context.Context) (o Origin, ok bool) {
	p, ok := peer.FromContext(ctx)
	if !ok || p.Addr == nil {
		return o, false
	}
	if tcp, ok := p.Addr.(*net.TCPAddr); ok {
		o.Address = tcp.AddrPort().Addr().Unmap()
	} else if p.Addr.Network() == "pipe" {
		return relayed(ctx)
	}
	if info, ok := p.AuthInfo.(credentials.TLSInfo); ok {
		o.Certificate = commonName(&info.State)
	}
	return o, true
}

func relayed(ctx context.Context) (o Origin, ok bool) {
	values := metadata.ValueFromIncomingContext(ctx, metadataKey)
	if len(values) < 2 {
		return o, false
	}
	values = values[len(values)-2:]
	remote, _ := netip.ParseAddrPort(values[0]) // it fails for a Unix socket
	return Origin{Certificate: values[1], Address: remote.Addr().Unmap()}, true
}

func commonName(state *tls.ConnectionState) string {
	if state == nil || len(state.VerifiedChains) == 0 || len(state.VerifiedChains[0]) == 0 {
		return ""
	}
	return state.VerifiedChains[0][0].Subject.CommonName
}
