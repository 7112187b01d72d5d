package config

import (
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"

	"github.com/keelson-io/keelson/internal/base/human"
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
		return human.DidYouMean(strings.ReplaceAll(rest, "_CRT_", "_CERT_"), names) // CRT is as close to CRL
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

// The code below finds the line of a mistake in a configuration file. The values are read with etcd's library, which has no positions.
// So a second parser reads the file for those.

// FileError is a mistake in a configuration file.
type FileError struct {
	Path string
	// Line begins at 1. It is 0 if no single line has the mistake.
	Line int
	Err  error
}

func (e *FileError) Error() string {
	if e.Line == 0 {
		return e.Path + ": " + e.Err.Error()
	}
	return fmt.Sprintf("%s: line %d: %v", e.Path, e.Line, e.Err)
}

func (e *FileError) Unwrap() error { return e.Err }

// entry is a key of the file. The key of a section's entry is a path, such as client-transport-security.cert-file.
type entry struct {
	line  int
	key   string
	value *yaml.Node
}

// entriesOf returns the keys of the first document, in the file's order.
func entriesOf(data []byte) (all []entry, _ error) {
	var add func(n *yaml.Node, prefix string)
	add = func(n *yaml.Node, prefix string) {
		switch n.Kind {
		case yaml.DocumentNode:
			add(n.Content[0], prefix)
		case yaml.MappingNode:
			for pair := range slices.Chunk(n.Content, 2) {
				e := entry{pair[0].Line, prefix + pair[0].Value, pair[1]}
				all = append(all, e)
				add(e.value, e.key+".")
			}
		}
	}
	var root yaml.Node
	err := yaml.Unmarshal(data, &root)
	add(&root, "")
	return all, err
}

// duplicates returns a warning for each repeated key. etcd uses the key's last value without a warning.
func duplicates(all []entry) (warnings []Warning) {
	seen := map[string]bool{}
	for _, e := range all {
		if seen[e.key] {
			warnings = append(warnings, Warning{e.key, fmt.Sprint("the configuration file has this key twice; the last one is used: line ", e.line)})
		}
		seen[e.key] = true
	}
	return warnings
}

// templates returns the keys, in lower case, whose values are used elsewhere through an alias, as after "x-tls: &tls".
func templates(all []entry) (keys []string) {
	for _, e := range all {
		if e.value.Anchor != "" && slices.ContainsFunc(all, func(user entry) bool { return hasAlias(user.value, e.value) }) {
			keys = append(keys, strings.ToLower(e.key))
		}
	}
	return keys
}

func hasAlias(n, anchored *yaml.Node) bool {
	return n.Alias == anchored || slices.ContainsFunc(n.Content, func(inner *yaml.Node) bool { return hasAlias(inner, anchored) })
}

// lineOfKey returns the last line with a key, because that one counts. It returns 0 if there is none.
func lineOfKey(all []entry, key string) int {
	for _, e := range slices.Backward(all) {
		if strings.EqualFold(e.key, key) {
			return e.line
		}
	}
	return 0
}

// lineNamedIn returns the line of the first key that a message names, or else of the first value.
func lineNamedIn(all []entry, message string) int {
	words := strings.FieldsFunc(message, func(r rune) bool { return strings.ContainsRune(" \n\"'[](),;=", r) })
	for i, word := range words {
		words[i] = strings.TrimRight(word, ":.")
		key := strings.TrimPrefix(words[i], "--")
		inPeers, ofPeers := strings.CutPrefix(key, "peer-")
		line := cmp.Or(lineOfKey(all, key), lineOfKey(all, clientSection+"."+key))
		if line == 0 && ofPeers {
			line = lineOfKey(all, peerSection+"."+inPeers)
		}
		if asKey := i == 0 || key != word || strings.Contains(key, "-"); line > 0 && asKey { // "name" is also a plain word
			return line
		}
	}
	for _, word := range words {
		if i := slices.IndexFunc(all, func(e entry) bool { return word != "" && e.value.Value == word }); i >= 0 {
			return all[i].line
		}
	}
	return 0
}

// mistakeIn adds the place to an error about the content of a file. If the file is not YAML, the parser's error replaces err.
func mistakeIn(path string, data []byte, err error) *FileError {
	all, invalid := entriesOf(data)
	syntax, ok := errors.AsType[*yaml.LoadError](invalid)
	if !ok {
		return &FileError{Path: path, Line: lineNamedIn(all, err.Error()), Err: err}
	}
	line, cause := syntax.Mark.Line, syntax.Message
	switch stop, begin, characters := syntax.Mark, syntax.ContextMark, []rune(string(data)); {
	case syntax.Stage == yaml.ReaderStage:
		cause += ": save the file as plain text in UTF-8"
	case slices.Contains(characters, '\u00a0'): // it looks like a space, and the parser stops somewhere behind it
		cause += ": the file has a no-break space (U+00A0), as text from a web page often does: replace it with a space"
	case syntax.ContextMsg == "":
	case strings.HasSuffix(syntax.ContextMsg, "simple key"), strings.HasSuffix(syntax.ContextMsg, "quoted scalar"):
		line, cause = begin.Line, cause+" "+syntax.ContextMsg // the parser misses a colon or a quote only in a later line
	case stop != begin:
		cause += fmt.Sprintf(" %s that begins in line %d", syntax.ContextMsg, begin.Line)
	case stop.Index < len(characters): // a tab is invisible in an editor
		cause += fmt.Sprintf(": %q", characters[stop.Index])
	}
	return &FileError{Path: path, Line: line, Err: errors.New(cause)}
}

// rereadFile returns nothing for a pipe, which can be read only once.
func (o *Options) rereadFile() []byte {
	if info, err := os.Stat(o.ConfigFile); err != nil || !info.Mode().IsRegular() {
		return nil
	}
	data, _ := readText(o.ConfigFile) // without the data, an error only lacks its line
	return data
}

// placed adds the file and the line to an error about invalid settings, if the configuration file has that line.
func (o *Options) placed(err error) error {
	if err == nil {
		return nil
	}
	if mistake := mistakeIn(o.ConfigFile, o.rereadFile(), err); mistake.Line > 0 {
		return mistake
	}
	return err
}

// LineOf returns the line of the configuration file that has a key, or 0.
func (o *Options) LineOf(key string) int {
	all, _ := entriesOf(o.rereadFile()) // a file that has become invalid has no keys
	return lineOfKey(all, key)
}

// withLines adds its line to each warning about a key.
func withLines(warnings []Warning, all []entry) []Warning {
	lined := slices.Clone(warnings)
	for i, w := range lined {
		if line := lineOfKey(all, w.Flag); line > 0 {
			lined[i].Text += fmt.Sprint(": line ", line)
		}
	}
	return lined
}

// sizesToBytes replaces sizes such as "8GiB" by their number of bytes.
func (doc document) sizesToBytes() error {
	for _, key := range []string{"quota-backend-bytes", "max-request-bytes", "answer-budget-bytes"} {
		var text *string
		if json.Unmarshal(doc[key], &text) != nil || text == nil {
			continue
		}
		n, err := human.ParseSize(*text)
		if err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		doc[key] = fmt.Append(nil, n)
	}
	return nil
}

// checkBareDurations examines the durations without a unit. They count as nanoseconds, but their author may have meant days.
//
// For Keelson's own options that mistake deletes backups or history, so less than a second is an error.
// etcd's options must accept what etcd accepts, so they only warn of less than a millisecond.
func (doc document) checkBareDurations() (warnings []Warning, err error) {
	o := Default()
	f := newFlags(&o)
	for _, g := range f.groups {
		for _, name := range g.flags {
			var d time.Duration
			if !isDuration(f.Lookup(name)) || json.Unmarshal(doc.option(name), &d) != nil || d == 0 {
				continue
			}
			text := fmt.Sprintf("%d has no unit, so it means %v: write a unit, as in 90s, 12h or 7d", d, d)
			switch {
			case g.own && d < time.Second:
				return warnings, fmt.Errorf("%s: %s", name, text)
			case g.own, d > 0 && d < time.Millisecond:
				warnings = append(warnings, Warning{name, text})
			}
		}
	}
	return warnings, nil
}

func isDuration(fl *flag.Flag) bool {
	g, ok := fl.Value.(flag.Getter)
	if ok {
		_, ok = g.Get().(time.Duration)
	}
	return ok
}

// tlsSide is the TLS configuration of the client listeners or of the peer listeners.
type tlsSide struct {
	tls    TLS
	urls   URLs
	more   URLs   // the metrics URLs; they share the TLS settings, but may be plaintext on purpose
	name   string // "client" or "peer", as in the names of most flags
	prefix string // the prefix of flags such as --auto-tls and --peer-auto-tls: "" or "peer-"
	cn     string // name of the option that sets AllowedCNs
	plain  string // what etcd's warnings call the schemes without TLS, such as "http or unix"
}

// tlsAdvice warns about TLS options that give less protection than their names suggest. It uses etcd's message if there is one.
func (o *Options) tlsAdvice() []Warning {
	var ws []Warning
	for _, s := range []tlsSide{
		{o.ClientTLS, slices.Concat(o.ListenClientURLs, o.ListenClientHTTPURLs), o.ListenMetricsURLs, "client", "", "allowed-cn", "http or unix"},
		{o.PeerTLS, o.ListenPeerURLs, nil, "peer", "peer-", "peer-cert-allowed-cn", "HTTP"},
	} {
		ws = append(ws, s.unused()...)
		ws = append(ws, s.authentication()...)
	}
	return ws
}

// unused warns about TLS options that are set but ignored.
func (s tlsSide) unused() []Warning {
	var ws []Warning
	listen := "listen-" + s.name + "-urls"
	for _, u := range s.urls {
		if secure(u) {
			continue
		}
		if !s.tls.Empty() {
			ws = append(ws, Warning{listen, "scheme is " + s.plain + " while key and cert files are present; ignoring key and cert files: " + u.String()})
		}
		if s.tls.ClientCertAuth {
			ws = append(ws, Warning{listen, "scheme is " + s.plain + " while --" + s.prefix + "client-cert-auth is enabled; ignoring client cert auth for this URL: " + u.String()})
		}
	}
	if s.tls.AutoTLS && !s.tls.Empty() {
		ws = append(ws, Warning{s.prefix + "auto-tls", "ignoring " + s.name + " auto TLS since certs given"})
	}
	return ws
}

// authentication warns if the check of client certificates is less strict than the options suggest.
func (s tlsSide) authentication() []Warning {
	auth, ca := s.prefix+"client-cert-auth", s.prefix+"trusted-ca-file"
	// With self-signed peer certificates, members do not verify each other. So treat that case as TLS without authentication.
	// The server logs this limitation when it creates the certificates.
	selfSigned := s.name == "peer" && s.tls.AutoTLS && s.tls.Empty()
	if slices.ContainsFunc(slices.Concat(s.urls, s.more), secure) && !selfSigned {
		switch {
		case s.tls.TrustedCAFile != "":
			return nil
		case s.tls.ClientCertAuth:
			return []Warning{{auth, "no --" + ca + ": any certificate that this system trusts lets a " + s.name + " in"}}
		}
	}
	var ws []Warning
	for _, option := range []struct {
		flag  string
		given bool
	}{
		{s.name + "-crl-file", s.tls.CRLFile != ""},
		{s.name + "-cert-allowed-hostname", len(s.tls.AllowedHostnames) > 0},
		{s.cn, len(s.tls.AllowedCNs) > 0},
	} {
		if option.given {
			ws = append(ws, Warning{option.flag, "option has no effect: " + s.name + " certificates are verified only over https and with --" + ca})
		}
	}
	return ws
}
