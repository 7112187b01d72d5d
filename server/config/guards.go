package config

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file keeps one rule: a setting that protects data takes effect, or the server does not start.
// Other settings that have no effect only cause a warning, because etcd ignores them.
//
// The keys of the file and the KEELSON_ variables are certainly meant for Keelson, so a near miss of any protective option is refused.
// Other programs have ETCD_ variables too, and images set variables beside a file. These count only if the server then lacks a guard.

const neverIgnored = "a setting that protects data must not be ignored"

// guards are the options without which a server runs as usual, but is open to others or keeps its data less safely.
var guards = []string{
	"client-cert-auth", "trusted-ca-file", "client-crl-file", "client-cert-allowed-hostname", initialRootPassword,
	"peer-client-cert-auth", "peer-trusted-ca-file", "peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname",
	backupContinuous, backupSchedule, backupRecipient, backupSSE, backupKMSKey, restoreIfEmpty,
	"datastore", "datastore-name", "history-retention", witnessFlag, pkiDirFlag, standbyOf,
}

// guessedNames are names that people guess for a guard. They differ from it by a whole word, which is too much for a check of spelling.
var guessedNames = map[string]*regexp.Regexp{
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
func (f *flags) mustNotIgnore(variable, meant, value string) bool {
	switch o := f.options; {
	case !ofEtcd(variable):
		isDefault := value == "" || normal(meant, value) == normal(meant, "")
		return !isDefault && (meant == configFile || slices.Contains(f.protective(), meant))
	case namesCA.MatchString(variable) && o.ClientTLS.Empty() && o.PeerTLS.Empty(): // probably a client's setting for another server
		return false
	case meant == backupRecipient: // a script may have an address for its mail there
		return len(o.BackupRecipients) == 0 && strings.Contains(value, "age1")
	}
	return slices.Contains(guards, meant) && asks(meant, value) && f.lacks(meant)
}

// lacks reports whether a guard is off in f.options, although it would have an effect.
func (f *flags) lacks(name string) bool {
	o := f.options
	moot := map[string]bool{
		"client-cert-auth":      o.ClientTLS.TrustedCAFile != "", // a CA has the same effect
		"peer-client-cert-auth": o.PeerTLS.TrustedCAFile != "",
		"datastore-name":        o.Datastore == "",
		backupRecipient:         !o.BackupDestination().IsSet(),
		backupSSE:               o.BackupS3Bucket == "",
		backupKMSKey:            o.BackupS3Bucket == "",
	}
	return !moot[name] && f.Lookup(name).Value.String() == normal(name, "")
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
	file.resolveBackupTo()
	inFile := newFlags(&file)
	for _, name := range guards {
		source := ""
		if fl := f.Lookup(name); fl.Value.String() != fl.DefValue {
			source = "--" + name
		}
		for _, v := range f.certainVariables(name) {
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

// checkLeftBehind returns an error if a variable that older releases ignored leads the server away from their data, to an empty directory.
func (o *Options) checkLeftBehind(in Input) error {
	var ignored []string
	in.Environ = slices.DeleteFunc(slices.Clone(in.Environ), func(entry string) bool {
		name, _, _ := strings.Cut(entry, "=")
		moves := slices.Contains([]string{"KEELSON_DATA_DIR", "KEELSON_NAME", "KEELSON_CONFIG_FILE"}, name)
		if moves {
			ignored = append(ignored, name)
		}
		return moves
	})
	if len(ignored) == 0 || o.Datastore != "" {
		return nil
	}
	old, _, err := parse(in)
	if err != nil || !old.hasData() || o.hasData() { // an error would have kept the older release from starting
		return nil
	}
	return fmt.Errorf("with %s the server would start empty in %s, but older releases ignored that setting, and %s has data: "+
		"remove the setting, or move the data. To start empty, use the prefix ETCD_ instead", strings.Join(ignored, " and "), o.dataDir(), old.dataDir())
}

func (o *Options) dataDir() string { return cmp.Or(o.DataDir, o.Name+".etcd") }

// hasData reports whether a server or a host has used the data directory.
func (o *Options) hasData() bool {
	return slices.ContainsFunc([]string{datadir.Member, datadir.Stores}, func(name string) bool {
		_, err := os.Stat(filepath.Join(o.dataDir(), name))
		return err == nil
	})
}
