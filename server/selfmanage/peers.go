package selfmanage

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/membership"
)

// Peer is one server of --peers.
type Peer struct{ Name, URL string }

// Peers is the list of --peers, in its order. Names and URLs are unique.
type Peers []Peer

// Rank returns a peer's place in the list, from 0, or -1 if the name is not listed.
func (all Peers) Rank(name string) int {
	return slices.IndexFunc(all, func(p Peer) bool { return p.Name == name })
}

// String returns the list as --peers takes it.
func (all Peers) String() string {
	parts := make([]string, len(all))
	for i, p := range all {
		parts[i] = p.Name + "=" + p.URL
	}
	return strings.Join(parts, ",")
}

// maxItem limits the bytes of one name=URL.
const maxItem = 1024

var (
	aroundEquals = regexp.MustCompile(`[ \t]*=[ \t]*`)
	hostName     = regexp.MustCompile(`^[\w-]+(\.[\w-]+)*\.?$`)
)

// ParsePeers parses the value of --peers: items of the form name=URL, separated by commas or white space. It keeps their order.
// A URL without a name takes the first label of its host. The result has 1 to MaxSize peers.
func ParsePeers(list string) (Peers, error) {
	list = aroundEquals.ReplaceAllString(human.DecodeText([]byte(list)), "=")
	items := strings.FieldsFunc(list, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
	switch {
	case len(items) == 0:
		return nil, errors.New("the list is empty: give each server as name=URL, such as a=https://a.example:2380")
	case len(items) > membership.MaxSize:
		return nil, fmt.Errorf("the list has %d servers, and at most %d are possible: 3 or 5 are usual", len(items), membership.MaxSize)
	}
	var all Peers
	names := map[string]Peer{}
	addresses := map[string]Peer{}
	for i, item := range items {
		switch {
		case len(item) > maxItem:
			return nil, fmt.Errorf("item %d is longer than %d bytes: separate the servers by commas", i+1, maxItem)
		case hasLogin(item):
			return nil, fmt.Errorf("item %d has a user or a password: remove them, because members know each other by certificates", i+1)
		}
		p, address, err := parsePeer(item)
		if err != nil {
			return nil, fmt.Errorf("%q: %w", item, err)
		}
		name := strings.ToLower(p.Name)
		if other, ok := addresses[address]; ok {
			return nil, fmt.Errorf("%s and %s have the same address: list each server once, with its own host or port", Peers{other}, Peers{p})
		}
		if other, ok := names[name]; ok {
			return nil, fmt.Errorf("%s and %s have the same name: give each server one URL and its own name, as name=URL", Peers{other}, Peers{p})
		}
		all = append(all, p)
		names[name] = p
		addresses[address] = p
	}
	return all, nil
}

// hasLogin reports whether the item's URL has something before an @ in its host. No error may quote such an item.
// An abstract socket begins with the @.
func hasLogin(item string) bool {
	_, rest, _ := strings.Cut(item, "://")
	return strings.Index(rest, "@") > 0 && !strings.HasPrefix(rest, "/")
}

// parsePeer parses one item. It also returns the address in a form that is the same for all of its spellings.
func parsePeer(item string) (p Peer, address string, err error) {
	name, text, named := strings.Cut(item, "=")
	if !named || strings.Contains(name, ":/") {
		name = ""
		text = item
		named = false
	}
	scheme, _, _ := strings.Cut(strings.ToLower(text), ":")
	socket := scheme == "unix" || scheme == "unixs"
	if !socket && scheme != "http" && scheme != "https" {
		return p, "", errors.New("expected name=URL, and the URL must begin with http://, https://, unix:// or unixs://")
	}
	u, err := url.Parse(text)
	switch {
	case !socket && lacksBrackets(text): // url.Parse would blame the port
		return p, "", errors.New("an IPv6 address needs brackets, as in https://[fd00::1]:2380")
	case err != nil:
		return p, "", fmt.Errorf("expected a URL such as https://a.example:2380: %w", errors.Unwrap(err))
	case strings.ContainsAny(text, "?#"), !socket && (u.Path != "" || u.User != nil):
		return p, "", errors.New("the URL must end after the port or the socket's path")
	case socket && u.Host+u.Path == "":
		return p, "", errors.New("the socket has no path: write unix:///path/to/socket")
	case socket:
		address = "unix:" + path.Clean(u.Host+u.Path)
	default:
		if address, err = tcpAddress(u); err != nil {
			return p, "", err
		}
	}
	if _, notIP := netip.ParseAddr(u.Hostname()); !named && !socket && notIP != nil {
		name, _, _ = strings.Cut(u.Hostname(), ".")
	}
	switch {
	case name == "":
		return p, "", errors.New("the server has no name: write name=URL, with the server's --name")
	case !utf8.ValidString(name) || strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }):
		return p, "", errors.New("the name has an invisible character, or is not UTF-8: type it again")
	}
	return Peer{Name: name, URL: u.String()}, address, nil
}

// lacksBrackets reports whether a URL has a bare IPv6 address before its port.
func lacksBrackets(text string) bool {
	_, rest, _ := strings.Cut(text, "://")
	ip, _ := netip.ParseAddr(rest[:max(strings.LastIndex(rest, ":"), 0)])
	return ip.Is6()
}

func tcpAddress(u *url.URL) (string, error) {
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	if err != nil || port == 0 {
		return "", errors.New("the URL needs a port from 1 to 65535, as in https://a.example:2380")
	}
	host := strings.ToLower(u.Hostname())
	switch ip, err := netip.ParseAddr(host); {
	case err == nil && ip.Unmap().IsUnspecified():
		return "", errors.New("the others cannot call this address: give the server's own. --listen-peer-urls says where it listens")
	case err == nil:
		host = ip.Unmap().String()
	case !hostName.MatchString(host):
		return "", errors.New("the host must be an IP address, or a name of ASCII letters, digits, hyphens and dots")
	}
	if host = strings.TrimSuffix(host, "."); host == "localhost" {
		host = "127.0.0.1"
	}
	return net.JoinHostPort(host, strconv.FormatUint(port, 10)), nil
}

// MachineList takes the place of --peers for a server with --pki-dir. It changes while the server runs. See "The list of peers" in
// internal/cluster/trust/DESIGN.md.
type MachineList struct {
	Peers Peers
	// Staying is how many of the first peers are not leaving.
	Staying int
	// Evicted is set if this server's machine was removed for good.
	Evicted bool
	// Logged is the log's record, as far as Peers has taken it in.
	Logged string
}

// SizeFor returns how many of so many machines vote. An even number of voters would survive no more failures than one less.
func SizeFor(machines int, witness bool) int {
	if machines == 2 && witness {
		return 2
	}
	return max(1, machines-1+machines%2)
}

// Resize returns the size that should follow the wanted one. runs reports whether a peer is a member, or answers.
//
// The size grows only once all machines of the new size run, so that the cluster does not stop at an even number of voters. It shrinks only
// if fewer machines are left, never because one is silent.
func (r MachineList) Resize(wanted int, witness bool, runs func(Peer) bool) int {
	size := SizeFor(r.Staying, witness)
	if size > wanted && !slices.ContainsFunc(r.Peers[:size], func(p Peer) bool { return !runs(p) }) {
		return size
	}
	return min(wanted, max(r.Staying, 1))
}

// SpareError says that a server waits only because its cluster needs no further voter. Nothing is wrong with it.
type SpareError struct{ error }

// Spare says why a machine that the cluster does not want yet has no vote. size is the result of SizeFor.
func (s Survey) Spare(rank, size int) error {
	if rank >= size {
		return SpareError{fmt.Errorf("this machine is a spare, with no vote and no data, because an even number of voters would tolerate no more failures than a cluster of %d. "+
			"It gets a vote when another machine joins. To add one, run keelson member invite", size)}
	}
	silent := s[:size].Silent().Names()
	if len(silent) == 0 {
		return fmt.Errorf("the cluster is about to grow to %d voters. If this persists, check that the leader can reach the peer ports of all machines", size)
	}
	return fmt.Errorf("the cluster grows to %d voters once these machines are running too: %s. Start them, or remove them with keelson member evict",
		size, strings.Join(silent, ", "))
}
