package config

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/units"
)

var (
	// ErrHelp is returned for --help.
	ErrHelp = flag.ErrHelp
	// ErrVersion is returned for --version.
	ErrVersion = errors.New("version asked for")
	// ErrUsage marks an unknown flag or a malformed value. For these errors etcd prints a usage line and exits with status 2.
	// For all other errors the exit status is 1.
	ErrUsage = errors.New("usage")
	// ErrShadowedEnv says that a flag and its environment variable are both set, which etcd refuses.
	ErrShadowedEnv = errors.New("conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag)")

	errParse = errors.New("parse error")
)

// Warning is a message for the operator. It does not stop the server.
type Warning struct {
	// Flag is the affected flag, environment variable or configuration key.
	Flag string
	Text string
}

// Input is where options come from.
type Input struct {
	// Args are the command line's arguments, without the program's name.
	Args []string
	// Environ is the environment as name=value.
	Environ []string
	// Host makes Load complete and check the options for "keelson host".
	Host bool
	// Machine becomes Options.Machine.
	Machine machine.Machine
}

// Load parses the options, fills in the defaults and validates the result. It may return warnings together with an error.
func Load(in Input) (Options, []Warning, error) {
	o, warnings, err := Parse(in)
	if err != nil {
		return o, warnings, err
	}
	if o.origin != nil {
		o.origin.loaded = true
	}
	if in.Host {
		o.hostDefaults()
	} else {
		warnings = append(warnings, o.hostAdvice()...)
	}
	o.EnsureDefaults()
	if in.Host {
		if err := o.validateHost(); err != nil {
			return o, warnings, o.placed(err)
		}
	}
	if showsPassword(in.Args) {
		warnings = append(warnings, Warning{"datastore", "the database's password is in the arguments, where the process list shows it: " +
			"give it in --datastore-password-file, PGPASSWORD or KEELSON_DATASTORE"})
	}
	checked := o
	if in.Host && o.BackupDestination().IsSet() {
		checked.BackupIdentityFile = "" // a host needs it for "keelson store restore", and reads it at its start
	}
	return o, slices.Concat(warnings, o.advice(), o.peersAdvice(), o.backupAdvice()), o.placed(checked.Validate())
}

// Parse reads the options from a configuration file if one is named, else from arguments and environment.
func Parse(in Input) (Options, []Warning, error) {
	o, warnings, err := parse(in)
	o.Machine = in.Machine
	if errors.Is(err, ErrHelp) || errors.Is(err, ErrVersion) || errors.Is(err, ErrUsage) {
		return o, warnings, err
	}
	parsed := o
	f := newFlags(&parsed)
	for _, u := range f.unrecognized(environ(in.Environ), f.lacks) {
		if u.Err == nil {
			warnings = append(warnings, u.Warning)
		} else {
			err = errors.Join(err, u.Err)
		}
	}
	return o, warnings, err
}

func parse(in Input) (Options, []Warning, error) {
	o := Default()
	before := o
	f := newFlags(&o)
	if err := units.Parse(f.FlagSet, in.Args); err != nil {
		if errors.Is(err, flag.ErrHelp) {
			return o, nil, ErrHelp
		}
		for _, arg := range in.Args {
			if name, _, _ := strings.Cut(arg, "="); strings.HasPrefix(name, "-") && guessedGuard(name) == backupTo {
				err = fmt.Errorf("there is no flag %s: give --%s%s", name, backupTo, formOf(backupTo))
			}
		}
		return o, nil, usageError{err}
	}
	if f.NArg() > 0 {
		return o, nil, fmt.Errorf("%q is not a valid flag", f.Arg(0))
	}
	if f.show {
		return o, nil, ErrVersion
	}
	env := environ(in.Environ)
	suspect := f.carriageReturns(env)
	for _, name := range f.variables(configFile) {
		f.file = cmp.Or(f.file, env[name])
	}
	if f.file != "" {
		ignored := f.ignored(env)
		o, warnings, err := parseFile(f.file)
		o.origin = &origin{in: in}
		if o.ConfigFile = f.file; err == nil {
			err = f.checkBeside(env, o)
		}
		return o, slices.Concat(suspect, ignored, warnings), err
	}
	warnings, err := f.parseEnviron(env)
	if warnings = append(warnings, suspect...); err != nil {
		return o, warnings, err
	}
	given := f.given()
	renamed, err := f.applyAliases(given)
	warnings = append(warnings, renamed...)
	if err != nil {
		return o, warnings, err
	}
	if given["listen-client-urls"] && !given["advertise-client-urls"] {
		o.AdvertiseClientURLs = nil
	}
	if (o.Discovers() || o.DNSClusterServiceName != "") && !given["initial-cluster"] {
		o.InitialCluster = ""
	}
	err = o.leaveToPeers(&before)
	return o, append(warnings, inertWarnings(given)...), err
}

// usageError is an error from package flag. It keeps its own text, but errors.Is matches it with ErrUsage.
type usageError struct{ error }

func (e usageError) Unwrap() []error { return []error{e.error, ErrUsage} }
