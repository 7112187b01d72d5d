package config

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net"
	"net/url"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// This file has --pki-dir. EnsureDefaults derives the TLS files from it. For a server that can have other members it also sets Peers,
// to this server alone. The process adds the other machines from the directory.
//
// Only pkiMember decides whether the server has a peer port. The peer URLs follow that decision, so one line of the file can change it.

const pkiDirFlag = "pki-dir"

func (f *flags) pki(o *Options) {
	g := f.begin("Keelson's own: certificates that renew themselves")
	g.own, g.security = true, true
	f.text(&o.PKIDir, pkiDirFlag, "A directory created by 'keelson init' or 'keelson join'. It must be outside the data directory. The server keeps its "+
		"certificates and the list of the cluster's machines there. This flag replaces --peers and all flags for TLS files. "+
		"The peer URLs default to the client URLs, with the next higher port.")
}

// pkiMember reports whether a server with --pki-dir can have other members.
func (o *Options) pkiMember() bool { return o.PKIDir != "" && o.Datastore == "" && !o.Relaxed() }

func (o *Options) pkiTLS() (client, peer TLS) {
	in := func(name string) string { return filepath.Join(o.PKIDir, name) }
	key := in(trust.KeyFile)
	client = TLS{
		CertFile: in(trust.ServerFile), KeyFile: key, ClientCertFile: in(trust.AdminFile), ClientKeyFile: key,
		ClientCertAuth: true, TrustedCAFile: in(trust.CAFile),
	}
	if o.pkiMember() {
		peer = TLS{CertFile: in(trust.PeerFile), KeyFile: key, ClientCertAuth: true, TrustedCAFile: in(trust.MembersFile), SkipClientSANVerify: true}
	}
	return client, peer
}

func (o *Options) pkiPeers() string {
	if !o.pkiMember() {
		return ""
	}
	return o.Name + "=" + o.AdvertisePeerURLs.String()
}

// leaveToPKI clears the default of the listening peer URL, which then follows from the advertised one.
func (o *Options) leaveToPKI(before *Options) {
	if o.pkiMember() && o.ListenPeerURLs.String() == before.ListenPeerURLs.String() {
		o.ListenPeerURLs = nil
	}
}

// pkiDefaults leaves settings that were given to validatePKI.
func (o *Options) pkiDefaults() {
	if o.PKIDir == "" {
		return
	}
	if namesNoFile(o.ClientTLS) && namesNoFile(o.PeerTLS) {
		o.ClientTLS, o.PeerTLS = o.pkiTLS()
	}
	switch {
	case !o.pkiMember():
		o.ListenPeerURLs = nil
	case o.AdvertisePeerURLs.String() == defaultPeerURL && nextPort(o.AdvertiseClientURLs) != nil:
		o.AdvertisePeerURLs = nextPort(o.AdvertiseClientURLs)[:1]
		if len(o.ListenPeerURLs) == 0 {
			o.ListenPeerURLs = nextPort(o.ListenClientURLs)
		}
	}
	if o.Peers == "" {
		o.Peers = o.pkiPeers()
	}
}

// namesNoFile reports whether the settings ask at most for client certificates, which --pki-dir requires anyway.
func namesNoFile(t TLS) bool {
	t.ClientCertAuth = false
	return reflect.ValueOf(t).IsZero()
}

// flagOf returns the first flag that keeps pkiDefaults from filling in the settings of a port, or "".
func flagOf(given TLS, prefix string) string {
	for field, value := range reflect.ValueOf(given).Fields() {
		name := field.Tag.Get("json")
		if name == "client-cert-auth" || value.IsZero() {
			continue
		}
		switch {
		case strings.HasPrefix(name, "allowed-"):
			return "--" + cmp.Or(prefix, "client-") + "cert-" + name
		case name == "crl-file":
			return "--" + cmp.Or(prefix, "client-") + name
		}
		return "--" + prefix + name
	}
	return ""
}

// nextPort returns the peer URLs that "keelson init" would choose for the client URLs with https.
func nextPort(clients URLs) (peers URLs) {
	for _, u := range clients {
		if port, err := strconv.ParseUint(u.Port(), 10, 16); u.Scheme == "https" && err == nil && port > 0 && port < math.MaxUint16 {
			peers = append(peers, url.URL{Scheme: u.Scheme, Host: net.JoinHostPort(u.Hostname(), strconv.FormatUint(port+1, 10))})
		}
	}
	return peers
}

func (o *Options) validatePKI() error {
	if o.PKIDir == "" {
		return nil
	}
	switch client, peer := o.pkiTLS(); {
	case !reflect.DeepEqual(o.ClientTLS, client) || !reflect.DeepEqual(o.PeerTLS, peer):
		given := cmp.Or(flagOf(o.ClientTLS, ""), flagOf(o.PeerTLS, "peer-"))
		return errors.New(given + " would have no effect, because --pki-dir has the certificates of both ports: remove it")
	case o.Peers != o.pkiPeers() || o.InitialSize != 0:
		return errors.New("--pki-dir has the list of machines, so --peers and --initial-size would have no effect: remove them. Add machines with keelson member invite")
	case o.InMemory():
		return errors.New("--pki-dir is not possible with a store in memory")
	case o.Datastore == "" && within(o.DataDir, o.PKIDir), o.WALDir != "" && within(o.WALDir, o.PKIDir):
		return fmt.Errorf("--pki-dir %s is inside the directory of the data: keep it outside, so that a member whose data is wiped still knows the other machines", o.PKIDir)
	case o.pkiMember() && (len(o.AdvertisePeerURLs) != 1 || o.AdvertisePeerURLs[0].Scheme != "https"):
		return errors.New("--pki-dir needs one URL with https as --initial-advertise-peer-urls, such as https://10.0.0.1:2380")
	case !slices.ContainsFunc(o.AdvertiseClientURLs, func(u url.URL) bool { return u.Scheme == "https" }):
		return errors.New("--pki-dir needs a URL with https among --advertise-client-urls, such as https://10.0.0.1:2379")
	}
	for _, u := range o.ListenPeerURLs {
		if o.pkiMember() && !secure(u) {
			return fmt.Errorf("--listen-peer-urls has %s, which would let anybody join without a certificate: use https with --pki-dir", u.String())
		}
	}
	return nil
}
