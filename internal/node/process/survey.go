package process

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/peer"
)

// Survey asks servers for their state, with the peer certificates of o. It is for a command, and changes no file.
func Survey(ctx context.Context, o *config.Options, peers selfmanage.Peers) (selfmanage.Survey, error) {
	dialing := peer.Dialing{Machine: o.Machine}
	if selfSigns(o.PeerTLS) { // such members verify nothing, and loading would create their certificate
		dialing.TLS = func() *tls.Config { return &tls.Config{InsecureSkipVerify: true} }
		return cluster.Survey(ctx, dialing, peers), nil
	}
	files, err := peerTLSOf(o, slog.New(slog.DiscardHandler)).forPeers()
	if err != nil {
		return nil, fmt.Errorf("ask the other members: %w", err)
	}
	dialing.TLS = files.client.Config
	return cluster.Survey(ctx, dialing, peers), nil
}
