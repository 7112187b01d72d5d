package config

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"net/url"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/server/selfmanage"
)

// The code below has the options of --peers. Parse clears the URLs that were not given, and EnsureDefaults derives them. Afterwards
// InitialCluster names this server alone, so code that knows nothing of --peers sees a single server.

const (
	peersFlag   = "peers"
	initialSize = "initial-size"
)

var errPeersAndCluster = errors.New("--initial-cluster is not possible with --peers, which names the servers itself: remove --initial-cluster")

func (f *flags) selfManaged(o *Options) {
	f.begin("Keelson's own: members that manage themselves").own = true
	f.text(&o.Peers, peersFlag, "All servers of the cluster, as name=peer-url, separated by commas. Give all servers the same list. "+
		"The servers then bootstrap the cluster, join it and replace lost members automatically. "+
		"If you leave out a name, the first label of the URL's host name is used. A server finds its own URL by --name, and derives the defaults of "+
		"--listen-peer-urls, --initial-advertise-peer-urls and --advertise-client-urls from that URL.")
	f.uint(&o.InitialSize, initialSize, "With --peers: how many members a new cluster has. Later only 'keelson member resize' changes the size. 0: all peers.")
	f.text(&o.Witness, witnessFlag, "With --peers: the tie-breaker that lets either member of a two-member cluster take over when the other fails. "+
		"It is a directory on a network share, or s3://BUCKET/PREFIX, and must not be on either member's machine. Use the same value on both members. "+
		"The witness stores no keys or values, and may be the same as --backup-to. For a bucket, --backup-s3-endpoint and the other S3 connection flags apply.")
}

// peersToText joins a list of peers in a configuration file.
func (doc document) peersToText() error {
	var list []any
	var mapping map[string]any
	const form = "peers: expected text with name=URL pairs, or a list such as [a=https://a.example:2380, b=https://b.example:2380]"
	switch {
	case json.Unmarshal(doc[peersFlag], &mapping) == nil && mapping != nil:
		return errors.New(form + ", but found a mapping, which has no order")
	case json.Unmarshal(doc[peersFlag], &list) != nil || list == nil:
		return nil
	}
	items := make([]string, len(list))
	for i, item := range list {
		var ok bool
		if items[i], ok = item.(string); !ok {
			return fmt.Errorf("%s, but item %d is not text", form, i+1)
		}
	}
	doc[peersFlag], _ = json.Marshal(cmp.Or(strings.Join(items, ","), ",")) // an empty list must be refused, and not turn the mode off
	return nil
}

// leaveToPeers clears the options that --peers derives, unless they were given. The argument is what o was before the parsing.
func (o *Options) leaveToPeers(before *Options) error {
	if o.leaveToPKI(before); o.Peers == "" {
		return nil
	}
	if o.InitialCluster != defaultInitialCluster && o.InitialCluster != "" {
		return errPeersAndCluster
	}
	for now, usual := range map[*URLs]URLs{
		&o.ListenPeerURLs: before.ListenPeerURLs, &o.AdvertisePeerURLs: before.AdvertisePeerURLs, &o.AdvertiseClientURLs: before.AdvertiseClientURLs,
	} {
		if len(*now) > 0 && &(*now)[0] == &usual[0] { // a given list is a new slice, even if it equals the default
			*now = nil
		}
	}
	return nil
}

// peersDefaults derives the unset URLs from --peers. It leaves a bad list to Validate.
func (o *Options) peersDefaults() {
	peers, err := selfmanage.ParsePeers(o.Peers)
	if err != nil {
		return
	}
	own, listen := ownURLs(peers, o.Name)
	if len(o.AdvertisePeerURLs) == 0 {
		o.AdvertisePeerURLs = URLs{own}
	}
	if len(o.ListenPeerURLs) == 0 {
		o.ListenPeerURLs = URLs{listen}
	}
	if len(o.AdvertiseClientURLs) == 0 {
		o.AdvertiseClientURLs = clientURLsAt(o.AdvertisePeerURLs[0], o.ListenClientURLs)
	}
	if o.InitialCluster == defaultInitialCluster || o.InitialCluster == "" {
		o.InitialCluster = clusterOf(o.Name, o.AdvertisePeerURLs)
	}
}

// ownURLs returns the peer URL of the named server, and the URL to listen on. A server that is not listed is taken to be like the last peer.
func ownURLs(peers selfmanage.Peers, name string) (own, listen url.URL) {
	rank, last := peers.Rank(name), peers[len(peers)-1]
	if rank >= 0 {
		if own = mustURLs(peers[rank].URL)[0]; isLocal(own) || isIP(own) {
			return own, own
		}
		return own, at(own, "0.0.0.0")
	}
	like := mustURLs(last.URL)[0]
	if isLocal(like) { // that peer has the port on this machine
		own = url.URL{Scheme: strings.Replace(like.Scheme, "unix", "http", 1), Host: "127.0.0.1:0"}
		return own, own
	}
	own = at(like, "localhost")
	if label, _, _ := strings.Cut(like.Hostname(), "."); label == last.Name && !isIP(like) {
		if next, err := selfmanage.ParsePeers(strings.Replace(last.URL, "//"+label, "//"+name, 1)); err == nil && next[0].Name == name {
			own = mustURLs(next[0].URL)[0]
		}
	}
	return own, at(like, "0.0.0.0")
}

// clientURLsAt returns the URLs at which other machines reach the listeners of the server with the peer URL own.
// If they reach none, it returns the listeners' URLs.
func clientURLsAt(own url.URL, listen URLs) URLs {
	var texts []string
	for _, u := range listen {
		ip, _ := netip.ParseAddr(u.Hostname())
		switch {
		case isLocal(u):
			continue
		case ip.IsUnspecified() && isSocket(own):
			u = at(u, "localhost")
		case ip.IsUnspecified(), !isLocal(own) && !isIP(own):
			u = at(u, own.Hostname())
		}
		texts = append(texts, u.String())
	}
	urls := slices.Clone(listen)
	_ = urls.Set(strings.Join(texts, ",")) // an empty list changes nothing
	return urls
}

func at(u url.URL, host string) url.URL {
	return url.URL{Scheme: u.Scheme, Host: net.JoinHostPort(host, u.Port())}
}

func isSocket(u url.URL) bool { return u.Scheme == "unix" || u.Scheme == "unixs" }

func isIP(u url.URL) bool { return net.ParseIP(u.Hostname()) != nil }

// isLocal reports whether only this machine can reach u.
func isLocal(u url.URL) bool {
	return isSocket(u) || u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
}

func (o *Options) validatePeers() error {
	if o.Peers == "" {
		if o.InitialSize > 0 {
			return errors.New("--initial-size is given without --peers: list the servers in --peers, or remove --initial-size")
		}
		return nil
	}
	peers, err := selfmanage.ParsePeers(o.Peers)
	switch {
	case err != nil:
		return fmt.Errorf("--peers: %w", err)
	case o.Datastore != "":
		return errors.New("--peers is not possible with --datastore: only servers with a data directory are members. Remove one of the two")
	case o.Discovers() || o.DNSClusterServiceName != "" || o.Discovery.Token != "":
		return errors.New("discovery is not possible with --peers, which names the servers itself: remove the --discovery flags")
	case o.ClusterState == ClusterStateExisting:
		return errors.New("--initial-cluster-state=existing is not possible with --peers: the servers find out whether a cluster exists. Remove the flag")
	case o.InitialClusterToken != Default().InitialClusterToken:
		return errors.New("--initial-cluster-token is not possible with --peers: a new cluster gets random IDs. Remove the flag")
	case o.InitialCluster != clusterOf(o.Name, o.AdvertisePeerURLs):
		return errPeersAndCluster
	case o.InitialSize > uint(len(peers)):
		return fmt.Errorf("--initial-size is %d, but --peers lists only %d: list more servers, or lower the size", o.InitialSize, len(peers))
	}
	for _, p := range peers {
		u := mustURLs(p.URL)
		switch {
		case p.Name == o.Name && u.String() != o.AdvertisePeerURLs.String():
			return fmt.Errorf("--initial-advertise-peer-urls is %s, but --peers has %s=%s: remove --initial-advertise-peer-urls, which follows from --peers",
				o.AdvertisePeerURLs, p.Name, p.URL)
		case secure(u[0]) && o.PeerTLS.Empty() && !o.PeerTLS.AutoTLS && (p.Name == o.Name || peers.Rank(o.Name) < 0):
			return fmt.Errorf("--peers has %s, which needs TLS between members: give --peer-cert-file, --peer-key-file and --peer-trusted-ca-file, "+
				"or --peer-auto-tls", p.URL)
		}
	}
	return nil
}

// peersAdvice warns if this server is not listed.
func (o *Options) peersAdvice() []Warning {
	if peers, err := selfmanage.ParsePeers(o.Peers); err != nil || peers.Rank(o.Name) >= 0 {
		return nil
	}
	return []Warning{{peersFlag, fmt.Sprintf("--peers does not list this server's --name, %q: the server cannot bootstrap or join a cluster. "+
		"If it is a member already, the others must reach it at %s, or give --listen-peer-urls", o.Name, o.ListenPeerURLs)}}
}

const witnessFlag = "witness"

func (o *Options) witnessInS3() bool {
	d, _ := o.WitnessDestination() // validateWitness reports the error
	return d.IsS3()
}

// validateWitness checks --witness without accessing the place. It runs after validatePeers.
func (o *Options) validateWitness() error {
	if o.Witness == "" {
		return nil
	}
	peers, _ := selfmanage.ParsePeers(o.Peers)
	const elsewhere = "the witness must be on neither of the two machines. Give a directory on a share, or s3://BUCKET/PREFIX"
	switch d, err := o.WitnessDestination(); {
	case err != nil: // the message leaves the URL out, because it may have a password
		return errors.New("--witness must be a directory, or s3://BUCKET/PREFIX. Mount a share and give its path, or give the address of an S3 service as --backup-s3-endpoint")
	case o.Datastore != "":
		return errors.New("--witness is not possible with --datastore: only servers with a data directory are members. Remove one of the two")
	case o.Relaxed():
		return errors.New("--witness is not possible with --sync=relaxed, which is only for a single server. Remove one of the two")
	case o.Peers == "":
		return errors.New("--witness is given without --peers: list both servers in --peers, or remove --witness")
	case len(peers) < 2 && o.PKIDir == "":
		return errors.New("--witness needs two servers, but --peers lists only one: list both, or remove --witness")
	case d.InBucket():
		return o.validateSSE()
	case o.DataDir != "" && within(o.DataDir, o.Witness):
		return fmt.Errorf("--witness %s is inside --data-dir: %s", o.Witness, elsewhere)
	case o.WALDir != "" && within(o.WALDir, o.Witness):
		return fmt.Errorf("--witness %s is inside --wal-dir: %s", o.Witness, elsewhere)
	}
	return nil
}

// The code below has --pki-dir. EnsureDefaults derives the TLS files from it. For a server that can have other members it also sets Peers,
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
	key := in(PKIKeyFile)
	client = TLS{
		CertFile: in(PKIServerFile), KeyFile: key, ClientCertFile: in(PKIAdminFile), ClientKeyFile: key,
		ClientCertAuth: true, TrustedCAFile: in(PKICAFile),
	}
	if o.pkiMember() {
		peer = TLS{CertFile: in(PKIPeerFile), KeyFile: key, ClientCertAuth: true, TrustedCAFile: in(PKIMembersFile), SkipClientSANVerify: true}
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

// These files are in a --pki-dir. The first three are the machine's identity, and the others are made from them.
const (
	PKIKeyFile    = "machine.key"
	PKISealFile   = "seal.key"
	PKIRecordFile = "record-v1.json"

	// PKIPeerFile is the machine's peer certificate, and PKIMembersFile has those of all listed machines.
	PKIPeerFile, PKIMembersFile = "peer.crt", "members.crt"
	// PKICAFile has the trusted CAs of the clients.
	PKICAFile = "ca.crt"
	// PKIServerFile is for the client port. PKIAdminFile is the client certificate of the commands with --local.
	PKIServerFile, PKIAdminFile = "server.crt", "admin.crt"
	// PKISignerFile has the newest CA with its key. The server never reads it: it is for the operator to keep elsewhere.
	PKISignerFile = "ca-and-key.pem"
)
