package config

import (
	"errors"
	"flag"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/base/units"
)

const (
	etcdPrefix = "ETCD_"
	ownPrefix  = "KEELSON_"
)

// Variables returns the environment variables that can set the named flag, in order of precedence.
//
// Flags that etcd also has use the prefix ETCD_. Keelson's own flags use KEELSON_, because other programs use names such as
// ETCD_BACKUP_DIR. The older ETCD_ variables for Keelson's own flags still work, for the flags that had one.
func Variables(name string) []string {
	o := Default()
	return newFlags(&o).variables(name)
}

func (f *flags) variables(name string) []string {
	switch name {
	case backupTo, backupContinuous, backupRecipient, backupIdentity, backupStore, backupSSE, backupKMSKey, peersFlag, initialSize, restoreIfEmpty,
		witnessFlag, initialRootPassword, adminSocket, adminCAFile, idleTime, datastoreConnections:
		return []string{variable(ownPrefix, name)}
	}
	if f.own(name) {
		return []string{variable(ownPrefix, name), variable(etcdPrefix, name)}
	}
	return []string{variable(etcdPrefix, name)}
}

func variable(prefix, name string) string {
	return prefix + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// environ returns the variables in list whose names start with ETCD_ or KEELSON_.
func environ(list []string) map[string]string {
	env := map[string]string{}
	for _, entry := range list {
		name, value, ok := strings.Cut(entry, "=")
		if ok && (strings.HasPrefix(name, etcdPrefix) || strings.HasPrefix(name, ownPrefix)) {
			env[name] = value
		}
	}
	return env
}

// parseEnviron sets flags from environment variables. Setting both a flag and its variable is an error, even if the variable is empty.
// Otherwise an empty variable is ignored. Warnings omit the values, which may be passwords.
func (f *flags) parseEnviron(env map[string]string) ([]Warning, error) {
	var warnings []Warning
	if env["ETCD_VERSION"] != "" {
		warnings = append(warnings, Warning{"ETCD_VERSION", "cannot set special environment variable"})
	}
	delete(env, "ETCD_VERSION")

	given := f.given()
	var errs []error
	var older []string
	f.VisitAll(func(fl *flag.Flag) {
		names := f.variables(fl.Name)
		if len(names) > 1 && env[names[1]] != "" {
			older = append(older, fl.Name)
		}
		name := names[0]
		value, ok := env[name]
		switch {
		case !ok:
		case given[fl.Name]:
			errs = append(errs, fmt.Errorf("%w: %s", ErrShadowedEnv, name))
		case value != "":
			if err := f.set(fl.Name, value); err != nil {
				errs = append(errs, fmt.Errorf("invalid value %q for %s: %w", value, name, err))
			}
		}
	})
	ignored, err := f.parseOlder(older, env)
	warnings = append(warnings, ignored...)
	return warnings, errors.Join(append(errs, err)...)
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
			if env[name] != "" && (fl.Name != configFile || byFlag) && fl.Name != "version" {
				warnings = append(warnings, Warning{name, why})
			}
		}
	})
	return warnings
}

// parseOlder sets Keelson's own flags from their older ETCD_ variables. Such a variable may be meant for another program, such as
// a backup script in the same pod. So an invalid value is usually ignored with a warning.
//
// In two cases an invalid value is an error instead:
//   - The server makes or restores backups. Ignoring the value could stop the backups unnoticed.
//   - The variable is ETCD_DATASTORE. Ignoring it would start the server with an empty store.
func (f *flags) parseOlder(names []string, env map[string]string) (warnings []Warning, err error) {
	given := f.given()
	strict := given[backupSchedule] || env[variable(etcdPrefix, backupSchedule)] != "" || f.options.BackupContinuous != 0 || f.options.RestoreIfEmpty
	hasTarget := given[backupDir] || given[backupBucket] || f.options.BackupTo != ""
	for _, name := range names {
		old, now := variable(etcdPrefix, name), variable(ownPrefix, name)
		if given[name] || hasTarget && (name == backupDir || name == backupBucket) || name == backupPrefix && f.options.BackupTo != "" {
			warnings = append(warnings, Warning{old, "ignored: a flag or a variable that begins with " + ownPrefix + " overrides it"})
			continue
		}
		// Validate the options after setting this variable only if they were valid before. Otherwise the wrong variable would be blamed.
		// If the server makes or restores backups, leave the validation to Options.Validate, which runs after all variables are read.
		validate := !strict && f.options.validateOwn() == nil
		why := f.set(name, env[old])
		if why == nil && validate {
			why = f.options.validateOwn()
		}
		switch {
		case why == nil:
		case strict, name == "datastore":
			err = errors.Join(err, fmt.Errorf("%s: %w", old, why))
		default:
			_ = f.Set(name, f.Lookup(name).DefValue)
			warnings = append(warnings, Warning{old, fmt.Sprintf("ignored, because it may be meant for another program: %v. For --%s, use %s", why, name, now)})
		}
	}
	return warnings, err
}
