package config

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// This file keeps one rule: a setting that protects data takes effect, or the server does not start.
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
