package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"os"
	"reflect"
	"slices"
	"strings"
	"time"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/internal/base/human"
)

// parseFile reads a YAML or JSON file with etcd's keys. Missing keys get etcd's defaults; flags and environment variables are ignored.
func parseFile(path string) (Options, []Warning, error) {
	o := Default()
	before := o
	data, err := readText(path)
	if err != nil {
		return o, nil, err
	}
	warnings, err := o.parseFile(data)
	if err != nil {
		return o, warnings, mistakeIn(path, data, err)
	}
	if o.Discovers() && o.InitialCluster == defaultInitialCluster {
		o.InitialCluster = ""
	}
	err = o.leaveToPeers(&before)
	return o, warnings, err
}

func readText(path string) ([]byte, error) {
	data, err := os.ReadFile(path)
	return []byte(human.DecodeText(data)), err
}

func (o *Options) parseFile(data []byte) ([]Warning, error) {
	doc, warnings, err := parseDocument(data)
	if err != nil {
		return warnings, err
	}
	entries, _ := entriesOf(data) // etcd's library alone decides which files are valid
	warnings = append(duplicates(entries), warnings...)
	if len(doc) == 0 {
		warnings = append(warnings, Warning{configFile, "the configuration file is empty: all options have their defaults"})
	}
	unknown := doc.unknown()
	unread, err := checkSecurity(data, unknown, templates(entries))
	if err != nil {
		return warnings, err
	}
	warnings = slices.Concat(warnings, withLines(unknown, entries), unread)
	given := map[string]bool{}
	for key := range doc {
		given[key] = true
	}
	renamed, err := doc.applyAliases()
	warnings = append(warnings, renamed...)
	if err == nil {
		err = doc.sizesToBytes()
	}
	if err == nil {
		err = doc.peersToText()
	}
	if err == nil {
		doc.recipientsToList()
		err = doc.read(o)
	}
	if err == nil {
		err = doc.readNested(o)
	}
	if err != nil {
		return warnings, err
	}
	bare, err := doc.checkBareDurations()
	return slices.Concat(warnings, bare, inertWarnings(given)), err
}

// unknown returns a warning for each unknown key. etcd ignores such keys, which hides mistakes like a cert-file in the wrong section.
func (doc document) unknown() []Warning {
	warnings := unknownIn(doc, "", fileKeys())
	for section, fields := range map[string]reflect.Type{
		"client-transport-security": reflect.TypeFor[TLS](),
		"peer-transport-security":   reflect.TypeFor[TLS](),
		"socket-options":            reflect.TypeFor[SocketOptions](),
		"discovery-config":          reflect.TypeFor[discoverySection](),
	} {
		warnings = append(warnings, unknownInSection(doc[section], section+".", fields)...)
	}
	slices.SortFunc(warnings, func(a, b Warning) int { return strings.Compare(a.Flag, b.Flag) })
	return warnings
}

// unknownInSection returns warnings for the unknown keys of a section and its subsections.
func unknownInSection(section json.RawMessage, prefix string, fields reflect.Type) []Warning {
	doc := document{}
	if json.Unmarshal(section, &doc) != nil {
		return nil
	}
	warnings := unknownIn(doc, prefix, keysOf(fields))
	for f := range fields.Fields() {
		if f.Type.Kind() == reflect.Struct {
			key := f.Tag.Get("json")
			warnings = append(warnings, unknownInSection(doc[key], prefix+key+".", f.Type)...)
		}
	}
	return warnings
}

func unknownIn(doc document, prefix string, known map[string]bool) []Warning {
	var warnings []Warning
	for key := range doc {
		if !known[strings.ToLower(key)] && (strings.Contains(key, ".") || !isNested(prefix+key)) {
			warnings = append(warnings, Warning{prefix + key, "unknown key in the configuration file"})
		}
	}
	return warnings
}

// fileKeys returns the valid top-level keys.
func fileKeys() map[string]bool {
	keys := keysOf(reflect.TypeFor[Options]())
	for _, in := range inertFlags() {
		keys[in.name] = true
	}
	for _, a := range aliases() {
		keys[a.old] = true
	}
	return keys
}

func keysOf(t reflect.Type) map[string]bool {
	keys := map[string]bool{}
	for key := range fieldsOf(reflect.New(t).Elem()) {
		keys[key] = true
	}
	return keys
}

// applyAliases renames the keys of older releases of etcd. If the file has both the old and the current name, the old key is dropped.
func (doc document) applyAliases() ([]Warning, error) {
	var warnings []Warning
	gates := Gates{}
	if err := doc.value("feature-gates", &gates); err != nil {
		return nil, err
	}
	for _, a := range aliases() {
		value, ok := doc[a.old]
		if !ok {
			continue
		}
		delete(doc, a.old)
		warnings = append(warnings, a.warning())
		switch {
		case a.flag == "peer-skip-client-san-verification":
			if err := doc.skipPeerSAN(value); err != nil {
				return warnings, err
			}
		case a.flag != "":
			if _, both := doc[a.flag]; !both {
				doc[a.flag] = value
			}
		case a.gate != "":
			var on bool
			if err := readValue(a.old, value, &on); err != nil {
				return warnings, err
			}
			if _, own := gates[a.gate]; !own {
				gates[a.gate] = on
			}
		}
	}
	if len(gates) > 0 {
		doc["feature-gates"], _ = json.Marshal(gates.String())
	}
	return warnings, nil
}

// skipPeerSAN moves the value of experimental-peer-skip-client-san-verification into the section peer-transport-security.
// It is the only old key whose replacement is in a different section.
func (doc document) skipPeerSAN(value json.RawMessage) error {
	section := map[string]json.RawMessage{"skip-client-san-verification": value}
	if err := doc.value("peer-transport-security", &section); err != nil { // the section's own key wins
		return err
	}
	merged, err := json.Marshal(section)
	if err != nil {
		return err
	}
	doc["peer-transport-security"] = merged
	return nil
}

// document is a configuration file with undecoded values. Its keys are in lower case.
type document map[string]json.RawMessage

var errNotAMapping = errors.New("expected a mapping of keys to values, such as \"name: m1\", with a space after each colon")

// parseDocument parses YAML, which includes JSON.
func parseDocument(data []byte) (_ document, warnings []Warning, _ error) {
	plain, err := yaml.YAMLToJSON(data)
	if err != nil {
		return nil, nil, err
	}
	raw := document{}
	if err := json.Unmarshal(plain, &raw); err != nil {
		return nil, nil, errNotAMapping
	}
	doc := document{}
	used := map[string]string{} // the spelling that counts: the one in lower case, or else the last in ASCII order
	for _, key := range slices.Backward(slices.Sorted(maps.Keys(raw))) {
		lower := strings.ToLower(key)
		if _, has := raw[lower]; has {
			used[lower] = lower
		} else if used[lower] == "" {
			used[lower] = key
		}
		if used[lower] != key {
			warnings = append(warnings, Warning{key, "ignored: the configuration file has " + used[lower] + " too"})
			continue
		}
		doc[lower] = raw[key]
	}
	return doc, warnings, nil
}

// read decodes the document into o.
func (doc document) read(o *Options) error {
	for key, field := range o.Fields() {
		if err := doc.value(key, field.Addr().Interface()); err != nil {
			return err
		}
	}
	return nil
}

// Fields yields each key of the configuration file with its field in o.
func (o *Options) Fields() iter.Seq2[string, reflect.Value] {
	return fieldsOf(reflect.ValueOf(o).Elem())
}

// fieldsOf yields the fields of a struct by their keys. A field without a tag is a group, whose keys are on the level of the struct's own.
func fieldsOf(v reflect.Value) iter.Seq2[string, reflect.Value] {
	return func(yield func(string, reflect.Value) bool) {
		for field, value := range v.Fields() {
			switch key := field.Tag.Get("json"); key {
			case "-":
			case "":
				for key, value := range fieldsOf(value) {
					if !yield(key, value) {
						return
					}
				}
			default:
				if !yield(key, value) {
					return
				}
			}
		}
	}
}

// value decodes the value of key, as readValue does. It does nothing if key is missing or null.
func (doc document) value(key string, into any) error {
	raw, ok := doc[key]
	if !ok || string(raw) == "null" {
		return nil
	}
	return readValue(key, raw, into)
}

// readValue decodes raw like json.Unmarshal, but also accepts durations such as "5s". An error names the key and the expected format.
func readValue(key string, raw json.RawMessage, into any) error {
	if d, ok := into.(*time.Duration); ok {
		into = (*duration)(d)
	}
	err := json.Unmarshal(raw, into)
	if err == nil {
		return nil
	}
	wrong, ok := errors.AsType[*json.UnmarshalTypeError](err)
	if !ok {
		return fmt.Errorf("%s: %w", key, err)
	}
	for part := range strings.SplitSeq(wrong.Field, ".") {
		if strings.Trim(part, "0123456789") != "" { // a number is a position in a list, and no key
			key += "." + part
		}
	}
	if wrong.Type.Kind() == reflect.String && (wrong.Value == "object" || wrong.Value == "array") {
		return fmt.Errorf("%s: expected %s, but found %s", key, textOf(key, into), found(wrong.Value))
	}
	return fmt.Errorf("%s: expected %s, but found %s", key, expected(wrong.Type), found(wrong.Value))
}

// textOf describes the string format that key requires, for an error message.
func textOf(key string, into any) string {
	switch into.(type) {
	case *URLs, *List:
		return "text with commas between the values"
	case *Gates:
		return "text with name=value pairs, separated by commas"
	}
	switch key {
	case "initial-cluster":
		return "text with name=URL pairs, separated by commas"
	case "log-rotation-config-json":
		return `text with JSON in single quotes, such as '{"maxsize": 100}'`
	}
	return "text"
}

// found describes the actual JSON type of a value, for an error message.
func found(value string) string {
	if form := map[string]string{"object": "a mapping", "array": "a list", "number": "a number", "string": "text", "bool": "true or false"}[value]; form != "" {
		return form
	}
	return "the " + value // such as "number 1.5"
}

// expected describes the required type of a value, for an error message.
func expected(t reflect.Type) string {
	switch t.Kind() {
	case reflect.String:
		return "text in quotes"
	case reflect.Bool:
		return "true or false, without quotes"
	case reflect.Slice:
		return "a list such as [a, b]"
	case reflect.Struct, reflect.Map:
		return "a mapping of keys to values"
	case reflect.Uint, reflect.Uint32, reflect.Uint64:
		return "a whole number that is not negative, without quotes or a unit"
	}
	if t == reflect.TypeFor[time.Duration]() {
		return "a duration such as 1h30m, or a whole number of nanoseconds"
	}
	return "a whole number, without quotes or a unit"
}

const (
	clientSection = "client-transport-security"
	peerSection   = "peer-transport-security"
)

// A nestedOption is an option that etcd's configuration file keeps in a section. People write it under its flag's name too.
type nestedOption struct {
	into any // a pointer to the field of Options
	// paths are the places where a file may have the option, such as "section.key". The first is etcd's.
	paths []string
}

func (o *Options) nested() (all []nestedOption) {
	add := func(into any, section, key string, names ...string) {
		paths := []string{section + "." + key}
		for _, name := range names {
			paths = append(paths, name)
			if name != key {
				paths = append(paths, section+"."+name)
			}
		}
		all = append(all, nestedOption{into, paths})
	}
	for _, side := range []struct {
		t                     *TLS
		section, name, prefix string
	}{{&o.ClientTLS, clientSection, "client-", ""}, {&o.PeerTLS, peerSection, "peer-", "peer-"}} {
		t, section, prefix := side.t, side.section, side.prefix
		add(&t.CertFile, section, "cert-file", prefix+"cert-file")
		add(&t.KeyFile, section, "key-file", prefix+"key-file")
		add(&t.ClientCertFile, section, "client-cert-file", prefix+"client-cert-file")
		add(&t.ClientKeyFile, section, "client-key-file", prefix+"client-key-file")
		add(&t.ClientCertAuth, section, "client-cert-auth", prefix+"client-cert-auth")
		add(&t.AutoTLS, section, "auto-tls", prefix+"auto-tls")
		add(&t.CRLFile, section, "crl-file", side.name+"crl-file")
		add(&t.AllowedHostnames, section, "allowed-hostname", side.name+"cert-allowed-hostname")
		add(&t.TrustedCAFile, section, "trusted-ca-file", prefix+"trusted-ca-file", prefix+"ca-file") // ca-file is from etcd 3.3
	}
	ca := &all[len(all)-1]
	ca.paths = append(ca.paths, peerSection+".ca-file")
	add(&o.PeerTLS.AllowedCNs, peerSection, "allowed-cn", "peer-cert-allowed-cn")
	add(&o.PeerTLS.SkipClientSANVerify, peerSection, "skip-client-san-verification", "peer-skip-client-san-verification")
	add(&o.SocketOptions.ReusePort, "socket-options", "reuse-port", "socket-reuse-port")
	add(&o.SocketOptions.ReuseAddress, "socket-options", "reuse-address", "socket-reuse-address")

	const client, secure, auth = "discovery-config.client", "discovery-config.client.secure", "discovery-config.client.auth"
	d := &o.Discovery
	add(&d.Token, "discovery-config", "token", "discovery-token")
	add(&d.Endpoints, client, "endpoints", "discovery-endpoints")
	add(&d.DialTimeout, client, "dial-timeout", "discovery-dial-timeout")
	add(&d.RequestTimeout, client, "request-timeout", "discovery-request-timeout")
	add(&d.KeepAliveTime, client, "keepalive-time", "discovery-keepalive-time")
	add(&d.KeepAliveTimeout, client, "keepalive-timeout", "discovery-keepalive-timeout")
	add(&d.InsecureTransport, secure, "insecure-transport", "discovery-insecure-transport")
	add(&d.InsecureSkipVerify, secure, "insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify")
	add(&d.CertFile, secure, "cert", "discovery-cert")
	add(&d.KeyFile, secure, "key", "discovery-key")
	add(&d.TrustedCAFile, secure, "cacert", "discovery-cacert")
	add(&d.Username, auth, "username", "discovery-user")
	add(&d.Password, auth, "password", discoveryPassword)
	return all
}

// isNested reports whether path is a place of a nestedOption.
func isNested(path string) bool {
	return slices.ContainsFunc(new(Options).nested(), func(n nestedOption) bool { return slices.Contains(n.paths, strings.ToLower(path)) })
}

// readNested reads each nestedOption from all of its places. Two places that disagree are an error: either choice would ignore a setting.
func (doc document) readNested(o *Options) error {
	for _, n := range o.nested() {
		field, first := reflect.ValueOf(n.into).Elem(), ""
		for _, path := range n.paths {
			raw := doc.at(path)
			if slices.Contains([]string{"", "null", `""`, "[]"}, string(raw)) {
				continue
			}
			value := reflect.New(field.Type())
			var text string
			if list, ok := value.Interface().(*[]string); ok && json.Unmarshal(raw, &text) == nil {
				*list = strings.Split(text, ",") // as in the flag
			} else if err := readValue(path, raw, value.Interface()); err != nil {
				return err
			}
			if first != "" && !reflect.DeepEqual(field.Interface(), value.Elem().Interface()) {
				return fmt.Errorf("%s and %s are the same option, but have different values: remove one", first, path)
			}
			field.Set(value.Elem())
			first = path
		}
	}
	return nil
}

// option returns the value for the named flag from the top level or from etcd's section, or nil.
func (doc document) option(name string) json.RawMessage {
	for _, n := range new(Options).nested() {
		if slices.Contains(n.paths, name) && doc[name] == nil {
			return doc.at(n.paths[0])
		}
	}
	return doc[name]
}

// at returns the value at a path such as "section.key", or nil. Case does not matter.
func (doc document) at(path string) json.RawMessage {
	first, rest, deeper := strings.Cut(path, ".")
	value, ok := doc[first]
	for key := range doc {
		if !ok && strings.EqualFold(key, first) {
			value = doc[key]
		}
	}
	if !deeper {
		return value
	}
	var section document
	if json.Unmarshal(value, &section) != nil {
		return nil
	}
	return section.at(rest)
}
