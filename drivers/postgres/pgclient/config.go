// Package pgclient configures pgx's connections to Postgres, and adds the parameters of libpq that pgx lacks.
package pgclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Parse parses a URL, or libpq's key=value pairs. It returns the client's own parameters, such as pool_max_conns and keepalives, in a
// separate map, because Postgres would refuse those parameters. The returned error may contain the password, unless it is a ParamError.
func Parse(source string) (_ *pgconn.Config, client map[string]string, err error) {
	if source, err = addressesAsHosts(source); err != nil {
		return nil, nil, err
	}
	config, err := pgconn.ParseConfig(source)
	if err != nil {
		return nil, nil, err
	}
	routeValidation(config)
	p := takeParams(config)
	if err := p.apply(config); err != nil {
		return nil, nil, err
	}
	return config, p, nil
}

// placeholder overrides the PG* variables that could make a parse fail. It names a Unix socket, so that no TLS file is read.
const placeholder = `host=/ port=1 user=- password=- connect_timeout=0 target_session_attrs=any sslcertmode=allow
	min_protocol_version=3.0 max_protocol_version=3.0 channel_binding=prefer require_auth=''`

// PoolConfig returns pgxpool's defaults around a copy of config. pgx accepts only a configuration that its own parser has made, so
// PoolConfig parses a placeholder and replaces all of its connection settings. config must come from Parse(source).
func PoolConfig(source string, config *pgconn.Config) (*pgxpool.Config, error) {
	c, err := pgxpool.ParseConfig(placeholder)
	if err != nil {
		// No connection string can unset PGSERVICE. But the source may name another service, or the file that has it.
		for _, name := range []string{"pool_max_conn_lifetime", "pool_max_conn_lifetime_jitter", "pool_health_check_period"} {
			source = With(source, name, "1h") // pgxpool does not take days
		}
		if c, err = pgxpool.ParseConfig(With(source, "port", "5432")); err != nil {
			return nil, &ParamError{"PGSERVICE", cmp.Or(errors.Unwrap(err), err)}
		}
	}
	c.ConnConfig.Config = *config.Copy()
	return c, nil
}

// Quote quotes name as an SQL identifier.
func Quote(name string) string { return pgx.Identifier{name}.Sanitize() }

// libpqParams lists the parameters of libpq that pgconn does not know, with their environment variables. pgconn would send them to the
// database as settings, and the database would refuse the connection.
var libpqParams = map[string]string{
	"hostaddr": "PGHOSTADDR", "load_balance_hosts": "PGLOADBALANCEHOSTS", "requirepeer": "PGREQUIREPEER",
	"keepalives": "", "keepalives_idle": "", "keepalives_interval": "", "keepalives_count": "", "tcp_user_timeout": "",
	"requiressl": "PGREQUIRESSL", "sslcrl": "PGSSLCRL", "sslcrldir": "PGSSLCRLDIR",
	"ssl_min_protocol_version": "PGSSLMINPROTOCOLVERSION", "ssl_max_protocol_version": "PGSSLMAXPROTOCOLVERSION",
	"fallback_application_name": "", "replication": "", "gssencmode": "PGGSSENCMODE",
}

// ignoredParams lists the parameters of libpq that have no effect. Without them a login may fail, but no connection is less safe.
// gssencmode is in both lists, because its value "require" is refused.
var ignoredParams = []string{
	"authtype", "gssdelegation", "gssencmode", "gsslib", "oauth_ca_file", "oauth_client_id", "oauth_client_secret", "oauth_issuer",
	"oauth_scope", "scram_client_key", "scram_server_key", "sslcompression", "sslkeylogfile", "tty",
}

// Ignored returns the names of the parameters that ask for something that is not done. The argument is the map that Parse returns.
func Ignored(client map[string]string) []string {
	return slices.DeleteFunc(slices.Clone(ignoredParams), func(name string) bool {
		return slices.Contains([]string{"", "0", "disable"}, client[name])
	})
}

// ParamError means that a parameter cannot be used. Its text has no password.
type ParamError struct {
	Name   string
	Reason error
}

func (e *ParamError) Error() string {
	return fmt.Sprintf("%s in the database's URL or environment: %v", e.Name, e.Reason)
}

func (e *ParamError) Unwrap() error { return e.Reason }

func refuse(name, format string, args ...any) error {
	return &ParamError{name, fmt.Errorf(format, args...)}
}

// params holds the parameters that the client acts on.
type params map[string]string

// takeParams removes the client's parameters from the settings that config sends to the database, and returns them.
func takeParams(config *pgconn.Config) params {
	p := params{}
	for name, variable := range libpqParams {
		if value := os.Getenv(variable); value != "" {
			p[name] = value
		}
	}
	maps.DeleteFunc(config.RuntimeParams, func(name, value string) bool {
		_, own := libpqParams[name]
		own = own || slices.Contains(ignoredParams, name) || name == "client_encoding" && value == "auto" ||
			strings.HasPrefix(name, "pool_") || strings.HasSuffix(name, "_cache_capacity") || name == "default_query_exec_mode"
		if own {
			p[name] = value
		}
		return own
	})
	return p
}

// apply makes config follow the parameters.
func (p params) apply(config *pgconn.Config) error {
	if p["gssencmode"] == "require" {
		return refuse("gssencmode", "GSSAPI encryption is not supported: use sslmode=verify-full")
	}
	for name, values := range map[string][]string{
		"gssencmode": {"disable", "prefer"}, "load_balance_hosts": {"disable", "random"}, "replication": {"false", "off", "no", "0"},
	} {
		if value := p[name]; value != "" && !slices.Contains(values, value) {
			return refuse(name, "the value must be one of %s", strings.Join(values, ", "))
		}
	}
	if name := p["fallback_application_name"]; name != "" && config.RuntimeParams["application_name"] == "" {
		config.RuntimeParams["application_name"] = name
	}
	for _, step := range [...]func(*pgconn.Config) error{p.applyHosts, p.applyTLS, p.applyDialer} {
		if err := step(config); err != nil {
			return err
		}
	}
	return nil
}

// number returns the value of a numeric parameter, or the given default.
func (p params) number(name string, otherwise int) (int, error) {
	if p[name] == "" {
		return otherwise, nil
	}
	n, err := strconv.ParseInt(strings.TrimSpace(p[name]), 10, 32)
	if err != nil {
		return 0, refuse(name, "the value must be a whole number")
	}
	return max(int(n), 0), nil
}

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

// pathOption matches search_path in the parameter "options", where a backslash escapes a space.
var pathOption = regexp.MustCompile(`(?i)(?:^|\s)(?:-c\s*|--)search[_-]path=((?:\\.|[^\s\\])*)`)

// SearchPath returns the search path that config asks for, or "".
func SearchPath(config *pgconn.Config) (path string) {
	for name, value := range config.RuntimeParams {
		if strings.EqualFold(name, "search_path") {
			return value
		}
	}
	for _, m := range pathOption.FindAllStringSubmatch(config.RuntimeParams["options"], -1) {
		path = strings.ReplaceAll(m[1], `\`, "")
	}
	return path
}
