package config

import (
	"errors"
	"net/url"
	"slices"

	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
)

const initialRootPassword = "initial-root-password-file"

func (f *flags) firstRoot(o *Options) {
	g := f.begin("Keelson's own: authentication")
	g.own, g.security = true, true
	f.text(&o.InitialRootPasswordFile, initialRootPassword, "A file with root's password, of up to 72 bytes. If authentication is off at a start, the "+
		"server enables it before it serves clients, and creates the user root if that is missing. "+
		"The flag never changes a password: if authentication is off and root has a different password, the server serves no clients.")
}

// validateFirstRoot refuses a cluster that could never admit a member. It must run after validatePeers.
func (o *Options) validateFirstRoot() error {
	if o.InitialRootPasswordFile == "" || o.Peers == "" {
		return nil
	}
	peers, err := selfmanage.ParsePeers(o.Peers)
	if err != nil {
		return err
	}
	urls := slices.Clone(o.ListenPeerURLs)
	for _, p := range peers {
		urls = append(urls, mustURLs(p.URL)...)
	}
	t, plain := &o.PeerTLS, slices.ContainsFunc(urls, func(u url.URL) bool { return !secure(u) })
	if plain || t.Empty() || t.TrustedCAFile == "" && !t.ClientCertAuth {
		return errors.New("--initial-root-password-file with --peers needs peer certificates, because with authentication on only a server with a " +
			"verified certificate may join: use https in all peer URLs, and give --peer-cert-file, --peer-key-file and --peer-trusted-ca-file")
	}
	return nil
}
