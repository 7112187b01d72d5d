package config

import (
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

const (
	standbyOf = "standby-of"

	useMigrate = "copy the store with keelson migrate instead"
)

func (f *flags) standby(o *Options) {
	g := f.begin("Keelson's own: a standby")
	g.own, g.security = true, true
	f.text(&o.StandbyOf, standbyOf, "The client URLs of a running etcd or Keelson, separated by commas. A server with no data then becomes a standby: it "+
		"copies that source, keeps replicating from it, and forwards client requests to it, until you switch over with 'keelson cutover'. "+
		"Set this flag on all servers of the standby.")
	f.text(&o.StandbyCAFile, "standby-cacert", "The CAs that verify the source's certificate. If empty: those of the system.")
	f.text(&o.StandbyCertFile, "standby-cert", "A client certificate that the source accepts.")
	f.text(&o.StandbyKeyFile, "standby-key", "The key of that certificate.")
}

// StandbyEndpoints returns the URLs of --standby-of, separated by commas. Each has a scheme in lower case, and no trailing slash.
// The result is empty if the flag is not given, or is invalid.
func (o *Options) StandbyEndpoints() string {
	urls, _ := o.standbyURLs()
	return strings.Join(urls, ",")
}

// standbyURLs parses --standby-of. As in etcdctl, host:port means https if a certificate flag is given.
func (o *Options) standbyURLs() (urls []string, err error) {
	// The list is searched as a whole, because a comma in a password would split it. The errors below show the text.
	if strings.Contains(o.StandbyOf, "@") {
		return nil, errors.New("--standby-of must not have a user or a password. A standby cannot follow a source with authentication on: " + useMigrate)
	}
	if strings.ContainsAny(o.StandbyOf, "?#") {
		return nil, errors.New("--standby-of must not have a query: give URLs such as https://HOST:2379")
	}
	scheme := "http"
	if o.hasStandbyFiles() {
		scheme = "https"
	}
	for text := range strings.FieldsFuncSeq(o.StandbyOf, func(r rune) bool { return r == ',' || unicode.IsSpace(r) }) {
		if !strings.Contains(text, "://") {
			text = scheme + "://" + text
		}
		u, err := sourceURL(text)
		if err != nil {
			return nil, fmt.Errorf("--standby-of: %w", err)
		}
		if !slices.Contains(urls, u) {
			urls = append(urls, u)
		}
	}
	return urls, nil
}

// sourceURL checks one URL of a source, and returns its normal form.
func sourceURL(text string) (string, error) {
	scheme, rest, _ := strings.Cut(text, "://")
	scheme, rest = strings.ToLower(scheme), strings.TrimRight(rest, "/")
	normal := scheme + "://" + rest
	if (scheme == "unix" || scheme == "unixs") && rest != "" {
		return normal, nil
	}
	u, err := url.Parse(normal)
	if err != nil || scheme != "http" && scheme != "https" || u.Hostname() == "" {
		return "", fmt.Errorf("%q is not a client URL: give one such as https://HOST:2379", text)
	}
	if u.Path != "" {
		return "", fmt.Errorf("%s has a path, but a standby copies the whole source. To move a prefix, use keelson migrate", text)
	}
	if port, err := strconv.ParseUint(u.Port(), 10, 16); err != nil || port == 0 {
		return "", fmt.Errorf("%s needs a port from 1 to 65535. Clients usually reach etcd at 2379", text)
	}
	return normal, nil
}

func (o *Options) hasStandbyFiles() bool {
	return o.StandbyCAFile+o.StandbyCertFile+o.StandbyKeyFile != ""
}

// ValidateStandby checks --standby-of and its certificate flags, without reading a file. It is part of Validate.
func (o *Options) ValidateStandby() error {
	if o.StandbyOf == "" {
		if o.hasStandbyFiles() {
			return errors.New("--standby-cacert, --standby-cert and --standby-key need --standby-of: give it, or remove them too")
		}
		return nil
	}
	texts, err := o.standbyURLs()
	switch {
	case err != nil:
		return err
	case len(texts) == 0:
		return errors.New("--standby-of has no URL: give the source's client URLs, such as https://HOST:2379")
	case (o.StandbyCertFile == "") != (o.StandbyKeyFile == ""):
		return errors.New("--standby-cert and --standby-key must be given together")
	case o.Relaxed():
		return errors.New("--standby-of is not possible with --sync=relaxed: turn relaxed mode on after the cutover, or " + useMigrate)
	case o.InitialRootPasswordFile != "":
		return errors.New("--standby-of is not possible with --initial-root-password-file, because a standby has no users: turn authentication on after the cutover")
	}
	for _, text := range texts {
		u, err := url.Parse(text)
		switch {
		case err != nil: // the path of a socket need not be a valid URL
		case o.hasStandbyFiles() && !secure(*u):
			return fmt.Errorf("--standby-of %s uses no TLS, so --standby-cacert, --standby-cert and --standby-key would be ignored: use %ss://, or remove them", text, u.Scheme)
		case o.servesClientsAt(*u):
			return fmt.Errorf("--standby-of %s is a client URL of this server itself: give the source's URL, or let this server listen on another port. "+
				"After a cutover, remove --standby-of", text)
		}
	}
	return nil
}

// servesClientsAt reports whether u certainly leads to this server. It looks up no name.
func (o *Options) servesClientsAt(u url.URL) bool {
	own := slices.Concat(o.ListenClientURLs, o.ListenClientHTTPURLs)
	if o.AdvertiseClientURLs.String() != defaultClientURL { // the default says nothing about where the server listens
		own = append(own, o.AdvertiseClientURLs...)
	}
	return slices.ContainsFunc(own, func(own url.URL) bool {
		if strings.HasPrefix(own.Scheme, "unix") || strings.HasPrefix(u.Scheme, "unix") {
			return own.Scheme[:4] == u.Scheme[:4] && own.Host+own.Path == u.Host+u.Path
		}
		ownIP, _ := netip.ParseAddr(hostOf(own))
		ip, _ := netip.ParseAddr(hostOf(u))
		return own.Port() == u.Port() && (hostOf(own) == hostOf(u) || ownIP.IsUnspecified() && ip.IsLoopback())
	})
}

// hostOf returns the host of u in a form that can be compared.
func hostOf(u url.URL) string {
	if host := strings.ToLower(u.Hostname()); host != "localhost" {
		return host
	}
	return "127.0.0.1"
}
