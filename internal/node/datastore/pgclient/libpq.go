package pgclient

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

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
