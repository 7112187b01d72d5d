package selfmanage

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"path"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/text"
	"github.com/keelson-io/keelson/server/membership"
)

// maxItem limits the bytes of one name=URL.
const maxItem = 1024

var (
	aroundEquals = regexp.MustCompile(`[ \t]*=[ \t]*`)
	hostName     = regexp.MustCompile(`^[\w-]+(\.[\w-]+)*\.?$`)
)

// ParsePeers parses the value of --peers: items of the form name=URL, separated by commas or white space. It keeps their order.
// A URL without a name takes the first label of its host. The result has 1 to MaxSize peers.
func ParsePeers(list string) (Peers, error) {
	list = aroundEquals.ReplaceAllString(text.Decode([]byte(list)), "=")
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
