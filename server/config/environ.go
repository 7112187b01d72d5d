package config

import (
	"errors"
	"flag"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/spelling"
	"github.com/keelson-io/keelson/internal/base/units"
)

const (
	etcdPrefix = "ETCD_"
	ownPrefix  = "KEELSON_"
)

// Variables returns the environment variables that can set the named flag, in order of precedence.
//
// Every flag has a variable with the prefix KEELSON_. The flags that etcd also has keep etcd's variable. Keelson's own flags have
// no ETCD_ variable, because other programs use names such as ETCD_BACKUP_STORE.
func Variables(name string) []string {
	o := Default()
	return newFlags(&o).variables(name)
}

func (f *flags) variables(name string) []string {
	switch fl := f.Lookup(name); {
	case name == "version", fl != nil && fl.Value == flag.Value(obsolete{}): // these are no options
		return []string{variable(etcdPrefix, name)}
	case f.own(name):
		return []string{variable(ownPrefix, name)}
	}
	return []string{variable(ownPrefix, name), variable(etcdPrefix, name)}
}

func variable(prefix, name string) string {
	return prefix + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// ofService matches NAME=VALUE for the variables that Kubernetes sets in every pod for each Service, such as one named keelson or etcd.
var ofService = regexp.MustCompile(`^\w+(_SERVICE_HOST=|_SERVICE_PORT(_\w+)?=|_PORT=(tcp|udp|sctp)://|_PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?=)`)

// environ returns the variables in list that may be meant for the server. Their prefix may be misspelt.
func environ(list []string) map[string]string {
	env := map[string]string{}
	for _, entry := range list {
		name, value, assigned := strings.Cut(entry, "=")
		if assigned && (ofEtcd(name) || ofKeelson(name)) && !ofService.MatchString(entry) {
			env[name] = value
		}
	}
	return env
}

func ofEtcd(name string) bool { return strings.HasPrefix(strings.ToUpper(name), etcdPrefix) }

func ofKeelson(name string) bool {
	prefix, _, found := strings.Cut(name, "_")
	return found && spelling.Closest(prefix, []string{ownPrefix}) != ""
}

// parseEnviron sets flags from environment variables. As in etcd, a flag beside its variable is an error, even if the variable is empty.
// Otherwise an empty variable is ignored. Warnings omit the values, which may be passwords.
func (f *flags) parseEnviron(env map[string]string) ([]Warning, error) {
	var warnings []Warning
	if env["ETCD_VERSION"] != "" {
		warnings = append(warnings, Warning{"ETCD_VERSION", "cannot set special environment variable"})
	}
	delete(env, "ETCD_VERSION")

	given := f.given()
	var errs []error
	f.VisitAll(func(fl *flag.Flag) {
		variables := f.variables(fl.Name)
		usual := variables[len(variables)-1] // etcd's, if the flag has one
		if _, ok := env[usual]; ok && given[fl.Name] {
			errs = append(errs, fmt.Errorf("%w: %s", ErrShadowedEnv, usual))
			return
		}
		source := ""
		if given[fl.Name] {
			source = "--" + fl.Name
		}
		for _, name := range variables {
			switch value := env[name]; {
			case value == "":
			case source == "":
				source = name
				if err := f.set(fl.Name, value); err != nil {
					errs = append(errs, fmt.Errorf("invalid value %q for %s: %w", value, name, err))
				}
			case normal(fl.Name, value) == fl.Value.String():
			case slices.Contains(guards, fl.Name) && asks(fl.Name, value):
				errs = append(errs, fmt.Errorf("%s and %s are the same option, but have different values: remove one", source, name))
			default:
				warnings = append(warnings, Warning{name, "ignored: " + source + " overrides it"})
			}
		}
	})
	return warnings, errors.Join(errs...)
}

// set sets a flag. An error also describes the expected format.
func (f *flags) set(name, value string) error {
	return units.Explain(f.FlagSet, name, f.Set(name, value))
}

// ignored returns a warning for each flag and variable that is ignored because of the configuration file.
func (f *flags) ignored(env map[string]string) (warnings []Warning) {
	const why = "ignored, because a configuration file is used"
	given := f.given()
	byFlag := given[configFile]
	f.VisitAll(func(fl *flag.Flag) {
		if _, gone := fl.Value.(obsolete); gone {
			return
		}
		if given[fl.Name] && fl.Name != configFile {
			warnings = append(warnings, Warning{fl.Name, why})
		}
		for _, name := range f.variables(fl.Name) {
			if env[name] != "" && (fl.Name != configFile || byFlag || env[name] != f.file) && fl.Name != "version" {
				warnings = append(warnings, Warning{name, why})
			}
		}
	})
	return warnings
}
