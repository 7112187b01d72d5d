package config

import (
	"flag"
	"net/url"
	"slices"
	"strings"
)

// Setting is what is in force for a flag, from wherever it comes.
type Setting struct {
	Flag  string
	Value any // a bool, a number, a time.Duration, a string or a []string
}

// Settings returns what is in force for every flag that means something here, to be logged. No secret is among it.
func (o *Options) Settings() []Setting {
	now := *o
	settings := []Setting{{configFile, o.ConfigFile}}
	f := newFlags(&now) // whose defaults are the options as they are
	for _, g := range f.groups {
		for _, name := range g.flags {
			if !g.unused && name != configFile && name != "version" && name != discoveryPassword {
				settings = append(settings, Setting{name, shown(name, f.Lookup(name).Value)})
			}
		}
	}
	return settings
}

// shown returns the value of a flag without its secrets.
func shown(name string, v flag.Value) any {
	switch name {
	case "datastore", "backup-s3-endpoint":
		return withoutSecrets(v.String())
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

// ShownArguments returns a command line without the secrets in it: /debug/vars and /debug/pprof/cmdline show the command line to everybody.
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

// secretFlags are the flags, of commands too, whose values may have secrets.
func secretFlags() []string {
	return []string{"datastore", "discovery-endpoints", "discovery-user", "discovery-password", "backup-s3-endpoint", "user", "password", "to-user", "endpoint", "s3-access-key", "s3-secret-key", "s3-session-token"}
}

// withoutSecrets shows of a URL who asks what of whom. Its parameters may have passwords, as may what is no URL.
func withoutSecrets(text string) string {
	if text == "" || text == DatastoreMemory {
		return text
	}
	u, err := url.Parse(text)
	if err != nil || u.Host == "" {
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
