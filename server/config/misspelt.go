package config

import (
	"flag"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/spelling"
)

// ofService matches NAME=VALUE for the variables that Kubernetes sets in every pod for each Service, such as one named keelson or etcd.
var ofService = regexp.MustCompile(`^\w+(_SERVICE_HOST=|_SERVICE_PORT(_\w+)?=|_PORT=(tcp|udp|sctp)://|_PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?=)`)

// unrecognized returns a warning for each variable that belongs to no flag. The warning suggests the closest name.
func (f *flags) unrecognized(env map[string]string) (warnings []Warning) {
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
		if known[name] || ofService.MatchString(name+"="+env[name]) {
			continue
		}
		text := "unrecognized environment variable"
		_, rest, _ := strings.Cut(name, "_")
		if meant := spelling.Closest(rest, names); meant != "" {
			text += ": did you mean " + f.variables(meant)[0] + "?"
		}
		warnings = append(warnings, Warning{name, text})
	}
	return warnings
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
