package pgclient

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

var (
	// urlQuery matches a URL, and captures its query. The password and an address in brackets may have a question mark.
	urlQuery = regexp.MustCompile(`(?s)^postgres(?:ql)?://(?:[^@/]*@)?(?:(?:\[[^\]]*\])?[^/?,]*,?)*[^?]*(.*)`)
	// lastIsEmpty matches key=value pairs whose last value is empty and has no quotes. That key would take the next pair as its value.
	lastIsEmpty = regexp.MustCompile(`(?s)^(?:[^=]*=[\s\v]*(?:'(?:\\.|[^'\\])*'|(?:\\.|[^\s\v'\\])(?:\\.|[^\s\v\\])*[\s\v]))*[^=]*=[\s\v]*$`)
)

// With returns source with one more parameter, which overrides an earlier one. The value must have no quotes, spaces or backslashes.
func With(source, name, value string) string {
	m := urlQuery.FindStringSubmatch(source)
	if m == nil {
		if n := len(source) - len(strings.TrimRight(source, `\`)); n%2 == 1 {
			source = source[:len(source)-1] // libpq drops a backslash at the end, but it would escape the space
		}
		if lastIsEmpty.MatchString(source) {
			source += "''"
		}
		return source + " " + name + "='" + value + "'"
	}
	switch query := m[1]; {
	case query == "":
		source += "?"
	case query != "?" && !strings.HasSuffix(query, "&"):
		source += "&"
	}
	return source + name + "=" + url.QueryEscape(value)
}

// WithoutParam returns the query of a URL without one parameter. It keeps the escapes of the others, because url.Values would write
// a space as "+", which libpq does not decode. It escapes only what libpq refuses in a value.
func WithoutParam(query, name string) string {
	escape := strings.NewReplacer("=", "%3D", " ", "%20")
	var kept []string
	for pair := range strings.SplitSeq(query, "&") {
		key, value, _ := strings.Cut(pair, "=")
		if plain, _ := url.QueryUnescape(key); plain != name && pair != "" {
			kept = append(kept, key+"="+escape.Replace(value))
		}
	}
	return strings.Join(kept, "&")
}

// addressesAsHosts returns source with hostaddr as its hosts, if it names no hosts. pgconn would use a Unix socket, and no TLS.
func addressesAsHosts(source string) (string, error) {
	// Ignore the ports here. Their number must match that of the hosts, which is not known yet.
	config, err := pgconn.ParseConfig(With(source, "port", "5432"))
	if err != nil {
		return source, nil // the caller gets the same error
	}
	addresses, err := takeParams(config).addresses()
	if len(addresses) == 0 {
		return source, err
	}
	// pgconn's default is the directory of the sockets, or localhost if there is none.
	if all := attempts(config); isSocket(config.Host) && len(all) == 1 || config.Host == "localhost" && len(addresses) > len(byHost(all)) {
		return With(source, "host", strings.Join(addresses, ",")), nil
	}
	return source, nil
}

// addresses returns the items of hostaddr. An empty item means that the host's name is used.
func (p params) addresses() ([]string, error) {
	if p["hostaddr"] == "" {
		return nil, nil
	}
	addresses := strings.Split(p["hostaddr"], ",")
	for _, a := range addresses {
		if _, err := netip.ParseAddr(a); err != nil && a != "" || strings.ContainsAny(a, `'\ `) {
			return nil, refuse("hostaddr", "the value must be IP addresses, separated by commas")
		}
	}
	return addresses, nil
}

func isSocket(host string) bool { return strings.HasPrefix(host, "/") }

// attempts returns the ways to connect, in the order in which pgconn tries them.
func attempts(config *pgconn.Config) []*pgconn.FallbackConfig {
	return append([]*pgconn.FallbackConfig{{Host: config.Host, Port: config.Port, TLSConfig: config.TLSConfig}}, config.Fallbacks...)
}

// byHost groups attempts by host. With sslmode=prefer or allow, a host has two attempts: one with TLS and one without.
func byHost(all []*pgconn.FallbackConfig) (hosts [][]*pgconn.FallbackConfig) {
	for len(all) > 0 {
		n := 1
		if len(all) > 1 && all[0].Host == all[1].Host && (all[0].TLSConfig == nil) != (all[1].TLSConfig == nil) {
			n = 2
		}
		hosts, all = append(hosts, all[:n]), all[n:]
	}
	return hosts
}

// applyHosts applies hostaddr, load_balance_hosts and requiressl. The hosts' names stay in use for TLS and the password file.
func (p params) applyHosts(config *pgconn.Config) error {
	hosts := byHost(attempts(config))
	addresses, err := p.addresses()
	if err != nil {
		return err
	}
	if len(addresses) > 0 && len(addresses) != len(hosts) {
		return refuse("hostaddr", "there are %d addresses for %d hosts", len(addresses), len(hosts))
	}
	for i, address := range addresses {
		for _, a := range hosts[i] {
			switch {
			case address == "":
			case isSocket(a.Host):
				return refuse("hostaddr", "the directory of a socket cannot have an address")
			default:
				a.Host = address
			}
		}
	}
	if p["load_balance_hosts"] == "random" {
		shuffle(hosts)
		lookUp := config.LookupFunc
		config.LookupFunc = func(ctx context.Context, host string) ([]string, error) {
			found, err := lookUp(ctx, host)
			shuffle(found)
			return found, err
		}
	}
	all := slices.Concat(hosts...)
	if strings.HasPrefix(p["requiressl"], "1") {
		all = slices.DeleteFunc(all, func(a *pgconn.FallbackConfig) bool { return a.TLSConfig == nil && !isSocket(a.Host) })
		if len(all) == 0 {
			return refuse("requiressl", "it contradicts sslmode=disable")
		}
	}
	config.Host, config.Port, config.TLSConfig, config.Fallbacks = all[0].Host, all[0].Port, all[0].TLSConfig, all[1:]
	return nil
}

func shuffle[T any](s []T) { rand.Shuffle(len(s), func(i, j int) { s[i], s[j] = s[j], s[i] }) }
