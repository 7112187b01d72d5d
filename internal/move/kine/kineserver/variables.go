package kineserver

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/move/kine/takeover"
	"github.com/keelson-io/keelson/server/config"
)

// decidedByKine maps the variables of the server that have no effect here to what replaces them.
var decidedByKine = map[string]string{
	"KEELSON_DATA_DIR":                       "--endpoint",
	"KEELSON_WAL_DIR":                        "--endpoint",
	"KEELSON_ADVERTISE_CLIENT_URLS":          "--listen-address",
	"KEELSON_LOG_LEVEL":                      "--debug",
	"KEELSON_LOG_FORMAT":                     "--log-format",
	"KEELSON_LOG_OUTPUTS":                    "standard error",
	"KEELSON_WATCH_PROGRESS_NOTIFY_INTERVAL": "--watch-progress-notify-interval",
}

// input returns the server's flags and variables. Like kine, it has no quota and no JSON API by default, and ignores the ETCD_ variables.
func (c Config) input(environ []string) (in config.Input, warnings []config.Warning) {
	set := map[string]bool{}
	for _, entry := range environ {
		switch name, value, _ := strings.Cut(entry, "="); {
		case strings.HasPrefix(strings.ToUpper(name), "ETCD_"), name == takeover.FileVariable:
		case decidedByKine[name] != "":
			warnings = append(warnings, config.Warning{Flag: name, Text: "ignored: keelson kine uses " + decidedByKine[name]})
		default:
			set[name] = value != ""
			in.Environ = append(in.Environ, entry)
		}
	}
	for name, value := range map[string]any{"name": "kine", "quota-backend-bytes": -1, "max-request-bytes": takeover.MaxRequestBytes, "enable-grpc-gateway": false} {
		if !set[config.Variables(name)[0]] {
			in.Args = append(in.Args, fmt.Sprint("--", name, "=", value))
		}
	}
	in.Args = append(in.Args, c.Flags...)
	return in, warnings
}

// checkOverridden returns an error if kine's configuration would cancel one of the server's options that keep clients out.
func (c Config) checkOverridden(o config.Options, environ []string) error {
	inEnviron := func(name string) bool {
		return slices.ContainsFunc(environ, func(entry string) bool { return strings.HasPrefix(entry, name+"=") && entry != name+"=" })
	}
	ours, kines := o.ClientTLS, c.ServerTLSConfig
	for _, option := range []struct {
		cancelled     bool
		name, instead string
	}{
		{inEnviron("KEELSON_CONFIG_FILE"), "config-file", "flags"},
		{inEnviron("KEELSON_LISTEN_CLIENT_URLS") && c.Listener == everyAddress, "listen-client-urls", "--listen-address"},
		{ours.TrustedCAFile != "" && ours.TrustedCAFile != kines.TrustedCAFile, "trusted-ca-file", "--trusted-ca-file"},
		{ours.ClientCertAuth && kines.TrustedCAFile == "", "client-cert-auth", "--trusted-ca-file"},
		{ours.CertFile != "" && ours.CertFile != kines.CertFile, "cert-file", "--server-cert-file"},
		{ours.AutoTLS && kines.CertFile == "", "auto-tls", "--server-cert-file"},
	} {
		if option.cancelled {
			return fmt.Errorf("%s, and its flag, cannot take effect here: give kine's %s instead", config.Variables(option.name)[0], option.instead)
		}
	}
	return nil
}
