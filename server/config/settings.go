package config

import (
	"flag"
	"net/url"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/agekeys"
)

// Setting is the effective value of a flag.
type Setting struct {
	Flag  string
	Value any // a bool, a number, a time.Duration, a string or a []string
}

// Settings returns the values of all flags that have an effect, for logging. Secrets are removed.
func (o *Options) Settings() []Setting {
	now := *o
	settings := []Setting{{configFile, o.ConfigFile}}
	f := newFlags(&now) // the flags point to the fields of this copy
	for _, g := range f.groups {
		for _, name := range g.flags {
			if !g.unused && name != configFile && name != "version" && name != discoveryPassword {
				settings = append(settings, Setting{name, redacted(name, f.Lookup(name).Value)})
			}
		}
	}
	return settings
}

// redacted returns the value of a flag without its secrets.
func redacted(name string, v flag.Value) any {
	switch name {
	case "datastore", "backup-s3-endpoint":
		return withoutSecrets(v.String())
	case standbyOf:
		if strings.ContainsAny(v.String(), "@?#") {
			return "(not shown)"
		}
	case backupIdentity:
		if agekeys.HasSecret(v.String()) {
			return "(not shown)"
		}
	case "auth-token":
		kind, _, more := strings.Cut(v.String(), ",")
		if more {
			return kind + ",…"
		}
		return kind
	case "discovery-user":
		user, _, _ := strings.Cut(v.String(), ":") // a password may follow
		return user
	}
	switch v := v.(type) {
	case *URLs:
		return v.Strings()
	case set:
		return *v.list
	case words:
		return *v.list
	case flag.Getter:
		return v.Get()
	}
	return v.String()
}

// ShownArguments returns args with secrets masked, because anyone can read the command line at /debug/vars and /debug/pprof/cmdline.
func ShownArguments(args []string) []string {
	out := slices.Clone(args)
	next := false
	for i, arg := range out {
		name, value, given := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		flagged := strings.HasPrefix(arg, "-") && slices.Contains(secretFlags(), name)
		switch {
		case next:
			out[i] = "…"
		case flagged && given && value != "":
			out[i] = arg[:len(arg)-len(value)] + "…"
		case !flagged && strings.Contains(arg, "://") && strings.Contains(arg, "@"):
			out[i] = "…"
		}
		next = flagged && !given
	}
	return out
}

// secretFlags returns the server and subcommand flags whose values may contain secrets.
func secretFlags() []string {
	return []string{"datastore", "discovery-endpoints", "discovery-user", "discovery-password", "backup-s3-endpoint", "user", "password", "to-user", "endpoint", "s3-access-key", "s3-secret-key", "s3-session-token"}
}

// withoutSecrets returns only the scheme, user name, host and path of a URL. The other parts may contain passwords.
// Text that is not a URL is hidden completely, for the same reason.
func withoutSecrets(text string) string {
	if text == "" || text == DatastoreMemory {
		return text
	}
	u, err := url.Parse(text)
	// A delimiter in a password that is not escaped moves the rest of the password, and the @ after it, behind the host.
	if err != nil || u.Host == "" || strings.Contains(u.Path+u.RawQuery+u.Fragment, "@") {
		return "(not shown)"
	}
	bare := url.URL{Scheme: u.Scheme, Host: u.Host, Path: u.Path}
	if u.User != nil {
		bare.User = url.User(u.User.Username())
	}
	if u.RawQuery != "" || u.Fragment != "" {
		return bare.String() + "?…"
	}
	return bare.String()
}
