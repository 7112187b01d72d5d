package process

import (
	"context"
	"crypto/tls"
	"log/slog"

	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/node/front"
	"github.com/keelson-io/keelson/internal/status/look"
	"github.com/keelson-io/keelson/internal/status/picture"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/peer"
)

// Histories returns the picture of servers with peers, which it asks with the peer certificates of o. It is for a command, and changes no file.
func Histories(ctx context.Context, o *config.Options, peers selfmanage.Peers) *picture.Picture {
	return look.Histories(ctx, o.Machine, peers, func() selfmanage.Survey { return askPeers(ctx, o, peers) })
}

// askPeers returns only silent servers if the certificates are unusable.
func askPeers(ctx context.Context, o *config.Options, peers selfmanage.Peers) selfmanage.Survey {
	dialing := peer.Dialing{Machine: o.Machine}
	if o.PeerTLS.SelfSigns() { // such members verify nothing, and loading would create their certificate
		dialing.TLS = func() *tls.Config { return &tls.Config{InsecureSkipVerify: true} }
		return cluster.Survey(ctx, dialing, peers)
	}
	network := front.Network{Flags: o, Logger: slog.New(slog.DiscardHandler)}
	if o.PKIDir != "" {
		network.PeerName = trust.MemberName
	}
	files, err := network.LoadPeerTLS()
	if err != nil {
		silent := make(selfmanage.Survey, len(peers))
		for i, p := range peers {
			silent[i] = selfmanage.Answer{Peer: p, Err: err}
		}
		return silent
	}
	dialing.TLS = files.Client.Config
	return cluster.Survey(ctx, dialing, peers)
}
