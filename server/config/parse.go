package config

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"regexp"
	"runtime"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/version"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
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
	if err := human.ParseFlags(f.FlagSet, in.Args); err != nil {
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

// origin says how options were read from a configuration file.
type origin struct {
	in     Input
	loaded bool // by Load, and not only by Parse
}

// Reload returns the options that the same command line would give now. They differ from o only if the configuration file has changed.
// The caller of Parse completes its options in unknown ways. For those, Reload only checks that the file still parses.
func (o *Options) Reload() (Options, error) {
	switch {
	case o.origin == nil:
		return *o, nil
	case o.origin.loaded:
		next, _, err := Load(o.origin.in)
		return next, err
	}
	_, _, err := Parse(o.origin.in)
	return *o, err
}

const (
	etcdPrefix = "ETCD_"
	ownPrefix  = "KEELSON_"
)

// Variables returns the environment variables that can set the named flag, in order of precedence.
//
// Every flag has a variable with the prefix KEELSON_. The flags that etcd also has keep etcd's variable. Keelson's own flags have
// no ETCD_ variable, because other programs use names such as ETCD_BACKUP_STORE.
func Variables(name string) []string {
	o := Default()
	return newFlags(&o).variables(name)
}

func (f *flags) variables(name string) []string {
	switch fl := f.Lookup(name); {
	case name == "version", fl != nil && fl.Value == flag.Value(obsolete{}): // these are no options
		return []string{variable(etcdPrefix, name)}
	case f.own(name):
		return []string{variable(ownPrefix, name)}
	}
	return []string{variable(ownPrefix, name), variable(etcdPrefix, name)}
}

func variable(prefix, name string) string {
	return prefix + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

// ofService matches NAME=VALUE for the variables that Kubernetes sets in every pod for each Service, such as one named keelson or etcd.
var ofService = regexp.MustCompile(`^\w+(_SERVICE_HOST=|_SERVICE_PORT(_\w+)?=|_PORT=(tcp|udp|sctp)://|_PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?=)`)

// environ returns the variables in list that may be meant for the server. Their prefix may be misspelt.
func environ(list []string) map[string]string {
	env := map[string]string{}
	for _, entry := range list {
		name, value, assigned := strings.Cut(entry, "=")
		if assigned && (ofEtcd(name) || ofKeelson(name)) && !ofService.MatchString(entry) {
			env[name] = value
		}
	}
	return env
}

func ofEtcd(name string) bool { return strings.HasPrefix(strings.ToUpper(name), etcdPrefix) }

func ofKeelson(name string) bool {
	prefix, _, found := strings.Cut(name, "_")
	return found && human.DidYouMean(prefix, []string{ownPrefix}) != ""
}

// parseEnviron sets flags from environment variables. As in etcd, a flag beside its variable is an error, even if the variable is empty.
// Otherwise an empty variable is ignored. Warnings omit the values, which may be passwords.
func (f *flags) parseEnviron(env map[string]string) ([]Warning, error) {
	var warnings []Warning
	if env["ETCD_VERSION"] != "" {
		warnings = append(warnings, Warning{"ETCD_VERSION", "cannot set special environment variable"})
	}
	delete(env, "ETCD_VERSION")

	given := f.given()
	var errs []error
	f.VisitAll(func(fl *flag.Flag) {
		variables := f.variables(fl.Name)
		usual := variables[len(variables)-1] // etcd's, if the flag has one
		if _, ok := env[usual]; ok && given[fl.Name] {
			errs = append(errs, fmt.Errorf("%w: %s", ErrShadowedEnv, usual))
			return
		}
		source := ""
		if given[fl.Name] {
			source = "--" + fl.Name
		}
		for _, name := range variables {
			switch value := env[name]; {
			case value == "":
			case source == "":
				source = name
				if err := f.set(fl.Name, value); err != nil {
					errs = append(errs, fmt.Errorf("invalid value %q for %s: %w", value, name, err))
				}
			case normal(fl.Name, value) == fl.Value.String():
			case slices.Contains(guards, fl.Name) && asks(fl.Name, value):
				errs = append(errs, fmt.Errorf("%s and %s are the same option, but have different values: remove one", source, name))
			default:
				warnings = append(warnings, Warning{name, "ignored: " + source + " overrides it"})
			}
		}
	})
	return warnings, errors.Join(errs...)
}

// set sets a flag. An error also describes the expected format.
func (f *flags) set(name, value string) error {
	return human.ExplainFlagError(f.FlagSet, name, f.Set(name, value))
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
			if env[name] != "" && (fl.Name != configFile || byFlag || env[name] != f.file) && fl.Name != "version" {
				warnings = append(warnings, Warning{name, why})
			}
		}
	})
	return warnings
}

// UsageLine is the hint that is printed after a command-line error.
const UsageLine = "'keelson --help' lists all options."

// FlagGroup is a heading of the help, and the flags below it.
type FlagGroup struct {
	Title string
	Flags []*flag.Flag
}

// FlagGroups returns the flags that the help shows, with their defaults.
func FlagGroups() (groups []FlagGroup) {
	o := Default()
	f := newFlags(&o)
	for _, g := range f.groups {
		shown := FlagGroup{Title: g.title}
		for _, name := range g.flags {
			shown.Flags = append(shown.Flags, f.Lookup(name))
		}
		groups = append(groups, shown)
	}
	return groups
}

// FlagNames returns the names of those flags, without their dashes.
func FlagNames() (names []string) {
	o := Default()
	for _, g := range newFlags(&o).groups {
		names = append(names, g.flags...)
	}
	return names
}

// Build describes how the binary was built.
type Build struct {
	// Version is Keelson's version.
	Version string
	// Commit is the Git commit that the binary was built from, if known.
	Commit string
}

// EtcdVersion returns the etcd version whose behaviour and API this server implements.
func EtcdVersion() string { return version.Version }

// Version writes the lines of "etcd --version", which scripts parse, and then a line with Keelson's version.
func Version(w io.Writer, b Build) error {
	_, err := io.WriteString(w, b.etcdLines()+b.ownLine())
	return err
}

// OwnVersion is like Version, but begins with Keelson's version.
func OwnVersion(w io.Writer, b Build) error {
	_, err := io.WriteString(w, b.ownLine()+b.etcdLines())
	return err
}

func (b Build) ownLine() string { return "Keelson Version: " + b.Version + "\n" }

func (b Build) etcdLines() string {
	return fmt.Sprintf("etcd Version: %s\nGit SHA: %s\nGo Version: %s\nGo OS/Arch: %s/%s\n",
		EtcdVersion(), cmp.Or(b.Commit, "unknown"), runtime.Version(), runtime.GOOS, runtime.GOARCH)
}
