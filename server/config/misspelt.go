package config

import (
	"flag"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/spelling"
)

// Unrecognized describes a variable that seems meant for Keelson, but belongs to no flag.
type Unrecognized struct {
	Warning
	// Meant is the name of the flag that the variable resembles, or "".
	Meant string
	// Err is set if that flag protects data. A program that has the flag must not go on without it.
	Err error
}

// UnrecognizedVariables returns the unrecognized variables in a list of name=value, sorted by name. It is for a command
// other than the server, which must check for itself whether it lacks the flag meant.
func UnrecognizedVariables(list []string) []Unrecognized {
	o := Default()
	return newFlags(&o).unrecognized(environ(list), func(string) bool { return true })
}

// unrecognized is UnrecognizedVariables for any program. lacks reports whether a flag is unset, although it would have an effect.
func (f *flags) unrecognized(env map[string]string, lacks func(name string) bool) (all []Unrecognized) {
	var names []string
	known := map[string]bool{"ETCD_UNSUPPORTED_ARCH": true}
	f.VisitAll(func(fl *flag.Flag) {
		for _, name := range f.variables(fl.Name) {
			known[name] = true
		}
		if fl.Usage != "" && fl.Name != "version" {
			names = append(names, fl.Name)
		}
	})
	for _, name := range slices.Sorted(maps.Keys(env)) {
		if known[name] {
			continue
		}
		u := Unrecognized{Warning: Warning{name, "unrecognized environment variable"}, Meant: meantBy(name, names)}
		if u.Meant != "" {
			right := variable(ownPrefix, u.Meant)
			if ofEtcd(name) && !f.own(u.Meant) {
				right = variable(etcdPrefix, u.Meant)
			}
			right += formOf(u.Meant)
			if f.mustNotIgnore(name, u.Meant, env[name], lacks) {
				u.Err = fmt.Errorf("%q: %s, and %s: did you mean %s? Correct or remove it", name, u.Text, neverIgnored, right)
			}
			u.Text += ": did you mean " + right + "?"
		}
		all = append(all, u)
	}
	return all
}

// namesCA matches the variables that other programs, and etcd 3.3, have for a CA.
var namesCA = regexp.MustCompile(`(?i)^[^_]+_(peer_)?((client|server|tls|ssl|trusted)_)*ca(_?ce?rt)?(_?(file|path))?$`)

// meantBy returns the one among the names of flags that an unrecognized variable stands for, or "".
func meantBy(variable string, names []string) string {
	_, rest, _ := strings.Cut(variable, "_")
	if guard := guessedGuard(rest); guard == backupTo || guard != "" && !ofEtcd(variable) {
		return guard
	}
	switch m := namesCA.FindStringSubmatch(variable); {
	case m == nil:
		return spelling.Closest(strings.ReplaceAll(rest, "_CRT_", "_CERT_"), names) // CRT is as close to CRL
	case m[1] != "":
		return "peer-trusted-ca-file"
	}
	return "trusted-ca-file"
}

// carriageReturns returns a warning for each flag and variable whose value ends in a carriage return.
// The value is not trimmed: a server may already keep its data in a directory of that name.
func (f *flags) carriageReturns(env map[string]string) (warnings []Warning) {
	const text = "the value ends in a carriage return, which counts as part of it: save the file that sets it with Unix line ends"
	f.Visit(func(fl *flag.Flag) {
		if strings.HasSuffix(fl.Value.String(), "\r") {
			warnings = append(warnings, Warning{fl.Name, text})
		}
	})
	for _, name := range slices.Sorted(maps.Keys(env)) {
		if strings.HasSuffix(env[name], "\r") {
			warnings = append(warnings, Warning{name, text})
		}
	}
	return warnings
}
