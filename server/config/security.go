package config

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v2"

	"github.com/keelson-io/keelson/internal/base/spelling"
)

// This file applies the rule of guards.go to the keys of a configuration file. Here "security" includes all that protects data.

// securityCheck looks for settings about security that the server would ignore.
type securityCheck struct {
	keys    []string  // the keys about security, both those of the top level and those of the sections
	unknown []Warning // the file's unknown keys
	aliased []string  // the result of templates: those keys are checked where their values are used
}

// checkSecurity returns an error if a setting about security is misspelt, misplaced, overwritten, or in a second YAML document.
// It returns a warning for any other second document.
func checkSecurity(data []byte, unknown []Warning, aliased []string) (warnings []Warning, err error) {
	o := Default()
	c := securityCheck{keys: []string{clientSection, peerSection, "cacert", "discovery-cacert"}, unknown: unknown, aliased: aliased}
	c.keys = append(c.keys, newFlags(&o).protective()...)
	c.keys = append(c.keys, slices.Sorted(maps.Keys(keysOf(reflect.TypeFor[TLS]())))...)

	documents := yaml.NewDecoder(bytes.NewReader(data))
	for first := true; ; first = false {
		var mapping yaml.MapSlice // unlike a map, it keeps repeated keys
		switch err := documents.Decode(&mapping); {
		case errors.Is(err, io.EOF), err != nil && first: // parseDocument has accepted the first document
			return warnings, nil
		case err != nil:
			return append(warnings, Warning{configFile, afterFirstDocument}), nil
		case first:
			if err := cmp.Or(c.mapping(mapping, ""), c.mapping(merged(data), "")); err != nil {
				return nil, err
			}
		case len(mapping) > 0:
			if key, _ := c.find(mapping); key != "" {
				return nil, fmt.Errorf("%s: %s", key, afterFirstDocument)
			}
			warnings = []Warning{{configFile, afterFirstDocument}}
		}
	}
}

// merged returns the first document with its merge keys ("<<") applied. A yaml.MapSlice alone drops them.
func merged(data []byte) (items yaml.MapSlice) {
	var plain map[string]any
	// parseDocument has accepted the data, so these calls do not fail.
	_ = yaml.Unmarshal(data, &plain)
	data, _ = yaml.Marshal(plain)
	_ = yaml.Unmarshal(data, &items)
	return items
}

const afterFirstDocument = `only the first YAML document is read: remove the line "---" in the middle of the file`

// mapping checks the top level, or the section whose paths begin with prefix.
func (c securityCheck) mapping(items yaml.MapSlice, prefix string) error {
	inSection := prefix == clientSection+"." || prefix == peerSection+"." || strings.HasSuffix(prefix, ".secure.")
	earlier := map[string]any{}
	for _, item := range items {
		key := strings.ToLower(fmt.Sprint(item.Key))
		path, before := prefix+key, earlier[key]
		earlier[key] = item.Value
		if lost, _ := c.find(yaml.MapSlice{{Key: key, Value: before}}); lost != "" && !lastWins(key) && !reflect.DeepEqual(before, item.Value) {
			return fmt.Errorf("%s: the file has this key twice, with different values: keep one", path)
		}
		if !slices.ContainsFunc(c.unknown, func(w Warning) bool { return strings.EqualFold(w.Flag, path) }) {
			section, _ := item.Value.(yaml.MapSlice)
			if err := c.mapping(section, path+"."); err != nil {
				return err
			}
			continue
		}
		switch found, meant := c.find(yaml.MapSlice{item}); {
		case slices.Contains(c.aliased, path) && found != fmt.Sprint(item.Key):
		case found != "":
			return fmt.Errorf("%s: unknown key, and %s: %s", prefix+found, neverIgnored, placeOf(meant, prefix))
		case inSection && isSet(item.Value):
			return fmt.Errorf("%s: unknown key, and %s: correct or remove it", path, neverIgnored)
		}
	}
	return nil
}

// lastWins reports whether a key that protects data may be repeated, as in a file to which overrides are appended.
// The flag --backup-recipient adds a key each time, so its repetition is not meant as an override.
func lastWins(key string) bool {
	return slices.Contains(storageOptions, key) || strings.HasPrefix(key, "backup-") && key != backupRecipient
}

// find returns the path of the first key, at any depth, that is set and is spelt like a key about security. It also returns the latter.
func (c securityCheck) find(items yaml.MapSlice) (path, meant string) {
	for _, item := range items {
		if !isSet(item.Value) { // the comparison of spellings is costly
			continue
		}
		key := fmt.Sprint(item.Key)
		name := key[strings.LastIndexByte(key, '.')+1:] // a path such as "section.key" is no key, but people write it
		name = strings.TrimPrefix(strings.TrimPrefix(strings.ToUpper(name), etcdPrefix), ownPrefix)
		if meant := cmp.Or(c.meant(name), c.meant(key)); meant != "" {
			return key, meant
		}
		for _, inner := range settingsIn(item.Value) { // with the whole path as its key, "backup: {to: …}" resembles backup-to
			inner.Key = fmt.Sprint(key, ".", inner.Key)
			if path, meant := c.find(yaml.MapSlice{inner}); path != "" {
				return path, meant
			}
		}
	}
	return "", ""
}

// qualified matches the letters of a key that keeps clients out, after words that say whose key it is. An example is kube-apiserver's
// client-ca-file. Such a name may be far from every key, or closest to a wrong one.
var qualified = regexp.MustCompile(`^(?:client|server|peer|tls|ssl)+?(?:trusted)?(cafile|clientcertauth|crlfile|allowedcn|allowedhostname)$`)

// meant returns the key about security that name stands for, or "".
func (c securityCheck) meant(name string) string {
	letters := strings.NewReplacer("-", "", "_", "")
	closest, word := spelling.Closest(name, c.keys), letters.Replace(strings.ToLower(name))
	switch m := qualified.FindStringSubmatch(word); {
	case m == nil || letters.Replace(closest) == word:
		return cmp.Or(guessedGuard(name), closest)
	case m[1] == "cafile":
		return "trusted-ca-file"
	default:
		return spelling.Closest(m[1], c.keys)
	}
}

// settingsIn returns the settings in a section or in a list. Manifests of Kubernetes have lists of flags, of variables, and of names
// with values.
func settingsIn(value any) yaml.MapSlice {
	settings, _ := value.(yaml.MapSlice)
	list, _ := value.([]any)
	for _, element := range list {
		switch e := element.(type) {
		case string:
			if name, text, assigned := strings.Cut(e, "="); strings.HasPrefix(e, "--") || ofEtcd(name) || ofKeelson(name) {
				settings = append(settings, yaml.MapItem{Key: name, Value: !assigned || text != "" && text != "false"})
			}
		case yaml.MapSlice:
			if len(e) == 2 && e[0].Key == "name" && e[1].Key == "value" {
				e = yaml.MapSlice{{Key: e[0].Value, Value: isSet(e[1].Value) && e[1].Value != "false"}}
			}
			settings = append(settings, e...)
		}
	}
	return settings
}

// isSet reports whether a value asks for anything. Templates leave keys empty or false.
func isSet(value any) bool {
	v := reflect.ValueOf(value)
	return v.IsValid() && !v.IsZero() && (v.Kind() != reflect.Slice || v.Len() > 0)
}

// placeOf says where a key about security belongs. The misspelt key was in the section whose paths begin with prefix.
func placeOf(key, prefix string) string {
	switch {
	case key == "cacert":
		return "write trusted-ca-file, or discovery-cacert, at the top level"
	case strings.HasPrefix(prefix, "discovery-config."):
		return "write the name of its flag, such as discovery-cert, at the top level"
	case !keysOf(reflect.TypeFor[TLS]())[key]:
		return "write " + key + formOf(key) + " at the top level"
	case prefix == clientSection+"." || prefix == peerSection+".":
		return "did you mean " + key + "?"
	}
	return "write " + key + " under " + clientSection + " or " + peerSection
}
