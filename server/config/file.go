package config

import (
	"encoding/json"
	"os"
	"reflect"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/text"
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
	return []byte(text.Decode(data)), err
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
