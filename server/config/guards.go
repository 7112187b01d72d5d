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

	"github.com/keelson-io/keelson/internal/base/human"
)

// The code below keeps one rule: a setting that protects data takes effect, or the server does not start.
// Other settings that have no effect only cause a warning, because etcd ignores them.
//
// The keys of the file and the KEELSON_ variables are certainly meant for Keelson, so a near miss of any protective option is refused.
// Other programs have ETCD_ variables too, and images set variables beside a file. These count only if the server then lacks a guard,
// or one of Keelson's own options that the variable names exactly, as ETCD_SYNC does.

const neverIgnored = "a setting that protects data must not be ignored"

// guards are the options without which a server runs as usual, but is open to others or keeps its data less safely.
var guards = []string{
	"client-cert-auth", "trusted-ca-file", "client-crl-file", "client-cert-allowed-hostname", initialRootPassword,
	"peer-client-cert-auth", "peer-trusted-ca-file", "peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname",
	backupContinuous, backupSchedule, backupRecipient, backupSSE, backupKMSKey, restoreIfEmpty,
	"datastore", "datastore-name", "history-retention", witnessFlag, pkiDirFlag, standbyOf,
}

// guessedNames are names that people guess for a guard. They differ from it by a whole word, which is too much for a check of spelling.
// Those for backup-to were flags until 0.6.
var guessedNames = map[string]*regexp.Regexp{
	backupTo:            regexp.MustCompile(`^backup(dir|s3bucket|s3prefix)$`),
	backupRecipient:     regexp.MustCompile(`^(backup|age)+recipients?(file|path)?$`),
	initialRootPassword: regexp.MustCompile(`^(initialrootpassword(path)?|rootpasswordfile)$`),
	"client-cert-auth":  regexp.MustCompile(`^client(certificate)?auth$`),
	"datastore":         regexp.MustCompile(`^datastoreendpoint$`),
	witnessFlag:         regexp.MustCompile(`^witness(dir|path|url|bucket)$`),
}

// guessedGuard returns the guard for which name is a guess, or "". Case, hyphens and underscores do not count.
func guessedGuard(name string) string {
	name = strings.NewReplacer("-", "", "_", "").Replace(strings.ToLower(name))
	for guard, guesses := range guessedNames {
		if guesses.MatchString(name) {
			return guard
		}
	}
	return ""
}

// formOf returns what to say after the name of a flag that is suggested. A bucket's bare name in backup-to would be a directory.
func formOf(name string) string {
	if name == backupTo {
		return " (a directory, or s3://BUCKET/PREFIX)"
	}
	return ""
}

// storageOptions say where the data are, and which copies of them exist.
var storageOptions = []string{"data-dir", "datastore", "datastore-name", "history-retention", "initial-cluster", peersFlag, witnessFlag}

// protective returns the names of all options that protect data.
func (f *flags) protective() (names []string) {
	for _, g := range f.groups {
		if g.security {
			names = append(names, g.flags...)
		}
	}
	return append(names, storageOptions...)
}

// mustNotIgnore reports whether an unrecognized variable prevents the start. The variable resembles the flag meant.
func (f *flags) mustNotIgnore(name, meant, value string, lacks func(string) bool) bool {
	switch o := f.options; {
	case !ofEtcd(name):
		isDefault := value == "" || normal(meant, value) == normal(meant, "")
		return !isDefault && (meant == configFile || slices.Contains(f.protective(), meant))
	case namesCA.MatchString(name) && o.ClientTLS.Empty() && o.PeerTLS.Empty(): // probably a client's setting for another server
		return false
	case meant == backupTo, meant == peersFlag: // scripts around etcd have these names. A backup without a destination is refused anyway
		return false
	case meant == backupRecipient: // a script may have an address for its mail there
		return len(o.BackupRecipients) == 0 && strings.Contains(value, "age1")
	}
	isOwn := f.own(meant) && name == variable(etcdPrefix, meant)
	return (isOwn || slices.Contains(guards, meant)) && asks(meant, value) && lacks(meant)
}

// lacks reports whether an option has its default in f.options, although another value would have an effect.
func (f *flags) lacks(name string) bool {
	o, matters := f.options, true
	switch {
	case name == "client-cert-auth": // a CA has the same effect
		matters = o.ClientTLS.TrustedCAFile == ""
	case name == "peer-client-cert-auth":
		matters = o.PeerTLS.TrustedCAFile == ""
	case strings.HasPrefix(name, "datastore-"):
		matters = o.Datastore != ""
	case strings.HasPrefix(name, "backup-s3-"):
		matters = o.usesS3()
	case strings.HasPrefix(name, "backup-") && name != backupSchedule && name != backupContinuous:
		matters = o.BackupTo != ""
	}
	return matters && f.Lookup(name).Value.String() == normal(name, "")
}

// invalid is the result of normal for a value that the flag refuses.
const invalid = "\x00"

// normal returns a value as the named flag prints it. An empty value stands for the flag's default.
func normal(name, value string) string {
	o := Default()
	v := newFlags(&o).Lookup(name).Value
	if value = strings.TrimSpace(value); value != "" && v.Set(value) != nil {
		return invalid
	}
	return v.String()
}

// asks reports whether value is valid for the named flag, and is not its default.
func asks(name, value string) bool {
	return value != "" && !slices.Contains([]string{invalid, normal(name, "")}, normal(name, value))
}

// checkBeside returns an error if a flag or a variable beside the configuration file turns on a guard, and the file does not.
// The parameter file holds the file's options.
func (f *flags) checkBeside(env map[string]string, file Options) error {
	if file.Peers == "" && f.options.Peers+env[variable(ownPrefix, peersFlag)] != "" {
		return fmt.Errorf("--peers and KEELSON_PEERS have no effect when a configuration file is used, so each server would begin a cluster of its own: set peers in %s", f.file)
	}
	if file.Witness == "" && f.options.Witness+env[variable(ownPrefix, witnessFlag)] != "" {
		return fmt.Errorf("--witness and KEELSON_WITNESS have no effect when a configuration file is used, so one member's failure would stop both: set witness in %s", f.file)
	}
	inFile := newFlags(&file)
	for _, name := range guards {
		source := ""
		if fl := f.Lookup(name); fl.Value.String() != fl.DefValue {
			source = "--" + name
		}
		for _, v := range f.variables(name) {
			if asks(name, env[v]) {
				source = v
			}
		}
		if source != "" && inFile.lacks(name) {
			return fmt.Errorf("%s has no effect when a configuration file is used, and %s: set %s in %s, or remove %s", source, neverIgnored, name, f.file, source)
		}
	}
	return nil
}

// The code below applies the same rule to the keys of a configuration file. Here "security" includes all that protects data.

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
	closest, word := human.DidYouMean(name, c.keys), letters.Replace(strings.ToLower(name))
	switch m := qualified.FindStringSubmatch(word); {
	case m == nil || letters.Replace(closest) == word:
		return cmp.Or(guessedGuard(name), closest)
	case m[1] == "cafile":
		return "trusted-ca-file"
	default:
		return human.DidYouMean(m[1], c.keys)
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
