// Package selfcheck has a server test itself from the outside, for "keelson status".
//
// A store knows whether it can commit. It cannot know whether a new client could connect, whether a member could connect again,
// or whether the files on the disk would start the server. Open connections and loaded files hide those faults until the next
// restart. The checks here find them earlier, and change nothing. [Observer] describes the server to the other machines.
package selfcheck

import (
	"cmp"
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/node/front"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
)

// Server is a server with sockets of its own.
type Server struct {
	Front *front.Front
	// PeerTLS is zero unless the server is a member.
	PeerTLS front.PeerTLS
	// Keeper is nil without --pki-dir.
	Keeper *pki.Keeper
	// AdvertiseBound is set if the server advertises its sockets, and not the URLs in its flags.
	AdvertiseBound bool
}

// AddConnections adds the evidence about certificates and new connections.
func (s Server) AddConnections(to *store.Offer) {
	f, group := s.Front.Network.Flags, s.Front.Store.Group
	all := certificateFiles{reload: s.reloadUnlessKept, kept: f.PKIDir != "", setUpDir: SetUpDir(f)}
	all.add(f.ClientTLS, slices.Concat(f.ListenClientURLs, f.ListenClientHTTPURLs, f.ListenMetricsURLs))
	all.add(f.PeerTLS, f.ListenPeerURLs)
	to.Check(all.check)

	urls := newClientProof(f, func() (front.Endpoints, bool) { return s.Front.Endpoints, s.Front.Accepting() })
	urls.advertiseBound, urls.members, urls.atLimit = s.AdvertiseBound, group.Members, s.Front.AtLimit
	to.Prove(condition.Serves, "the client URLs", urls.proof())
	to.Prove(condition.Restart, "the TLS files", func(context.Context, condition.Effort) condition.Evidence {
		return condition.KeptUnless(all.unusable()...)
	})

	// An expired peer certificate matters only if there are peers, and the proof of the peer URLs then finds it.
	var clients certificateFiles
	clients.add(config.TLS{CertFile: f.ClientTLS.CertFile, TrustedCAFile: f.ClientTLS.TrustedCAFile}, slices.Concat(f.ListenClientURLs, f.ListenClientHTTPURLs))
	unexpired := func(context.Context, condition.Effort) condition.Evidence {
		if clients.invalidOn(s.Front.Endpoints) {
			return condition.KeptUnless(all.expiring()...)
		}
		return condition.KeptUnless()
	}
	for _, promise := range []condition.Promise{condition.Serves, condition.Restart} {
		if len(clients.chains) > 0 {
			to.Prove(promise, "the TLS files", unexpired)
		}
		if c, ok := group.(*cluster.Cluster); ok {
			to.Prove(promise, "the peer URLs", s.provePeerURLs(c, promise))
		}
	}
	if s.Keeper != nil {
		to.Prove(condition.Restart, "the --pki-dir", s.proveKeeper)
	}
}

func (s Server) proveKeeper(context.Context, condition.Effort) condition.Evidence {
	if c, failing := s.Keeper.Failure(); failing {
		return condition.KeptUnless(c)
	}
	return condition.KeptUnless()
}

// reloadUnlessKept returns why the server does not use the TLS files on the disk. It leaves a failure that the keeper reports to the
// keeper, whose plan fits these files.
func (s Server) reloadUnlessKept() error {
	err := s.PeerTLS.Check()
	files := s.Front.Network.Flags.ClientTLS
	if replacedAtStart := files.SelfSigns() && files.TrustedCAFile == ""; !replacedAtStart {
		err = cmp.Or(err, s.Front.Endpoints.CheckTLS())
	}
	if err != nil && s.Keeper != nil {
		if _, failing := s.Keeper.Failure(); failing {
			return nil
		}
	}
	return err
}

// HostCertificates returns the check of a host's own certificate, and of the CAs of its administrators.
func HostCertificates(flags *config.Options, clients front.Endpoints) condition.Check {
	files := certificateFiles{authorities: []string{flags.AdminCAFile}, reload: clients.CheckTLS}
	files.add(flags.ClientTLS, flags.ListenClientURLs)
	return files.check
}

// HostServes returns a host's evidence for condition.Serves. It holds for all its stores.
func HostServes(flags *config.Options, clients front.Endpoints) condition.Proof {
	urls := newClientProof(flags, func() (front.Endpoints, bool) { return clients, true }).proof()
	own := certificateFiles{chains: []string{flags.ClientTLS.CertFile}}
	return func(ctx context.Context, effort condition.Effort) condition.Evidence {
		if own.invalidOn(clients) {
			return condition.KeptUnless(own.expiring()...)
		}
		return urls(ctx, effort)
	}
}
