package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/server/config"
)

// flags holds the flags of one command. The help lists them in the order of their definition.
type flags struct {
	program *program
	set     *flag.FlagSet
	help    strings.Builder
	environ map[string]fromEnviron // keyed by flag name
	// ofServer is true if the command reads some of the server's environment variables.
	ofServer bool
}

// fromEnviron describes the environment variable that set a flag.
type fromEnviron struct {
	name string
	rank int   // higher for names more specific to Keelson: KEELSON_X ranks above ETCD_X
	err  error // set if the value is invalid
}

// flags returns an empty set of flags whose help begins with usage.
func (p *program) flags(usage string) *flags {
	f := &flags{program: p, set: flag.NewFlagSet("", flag.ContinueOnError), environ: map[string]fromEnviron{}}
	f.set.SetOutput(io.Discard)
	f.help.WriteString(usage)
	return f
}

// flags.own defines flags that have no environment variables. Its parameters are:
//   - syntax: the flags' names, as in "-n, --name VALUE".
//   - text: their description in the help. An empty text hides the flags.
//   - to: pointers that receive the flags' values, in the order of the names. The initial values are the defaults.
//     If there are more names than pointers, the extra names share the last pointer.
func (f *flags) own(syntax, text string, to ...any) { f.define(nil, syntax, text, to) }

// flags.client is like flags.own, but also reads the flags' values from etcdctl's environment variables.
func (f *flags) client(syntax, text string, to ...any) {
	f.define(func(name string) []string {
		return []string{"ETCDCTL_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))}
	}, syntax, text, to)
}

// flags.server is like flags.own, but also reads the flags' values from the server's environment variables.
func (f *flags) server(syntax, text string, to ...any) {
	f.ofServer = true
	f.define(config.Variables, syntax, text, to)
}

func (f *flags) define(variables func(flag string) []string, syntax, text string, to []any) {
	if text != "" {
		fmt.Fprintf(&f.help, "  %-31s %s\n", syntax, text)
	}
	n := 0
	for _, word := range strings.Fields(syntax) {
		if !strings.HasPrefix(word, "-") {
			continue
		}
		name, _, _ := strings.Cut(strings.Trim(word, "-,"), "=")
		f.bind(name, to[min(n, len(to)-1)])
		if n++; variables != nil {
			f.read(name, variables(name))
		}
	}
}

func (f *flags) bind(name string, to any) {
	switch to := to.(type) {
	case *string:
		f.set.StringVar(to, name, *to, "")
	case *bool:
		f.set.BoolVar(to, name, *to, "")
	case *int:
		f.set.IntVar(to, name, *to, "")
	case *int64:
		f.set.Int64Var(to, name, *to, "")
	case *uint64:
		f.set.Uint64Var(to, name, *to, "")
	case *time.Duration:
		f.set.Var(units.Duration(to), name, "")
	case func(string) error:
		f.set.Func(name, "", to)
	default:
		f.set.Var(to.(flag.Value), name, "")
	}
}

// read sets a flag from the first non-empty environment variable in variables.
func (f *flags) read(name string, variables []string) {
	for i, v := range variables {
		text := f.program.getenv(v)
		if text == "" {
			continue
		}
		from := fromEnviron{name: v, rank: len(variables) - i}
		if err := f.set.Lookup(name).Value.Set(text); err != nil {
			from.err = usageError("the variable %s has an invalid value for --%s: %v", v, name, units.Explain(f.set, name, err))
		}
		f.environ[name] = from
		return
	}
}

// environError returns an error for invalid environment variables. It ignores a variable whose flag is on the command line.
func (f *flags) environError() error {
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(f.environ)) {
		if !f.given(name) {
			errs = append(errs, f.environ[name].err)
		}
	}
	return errors.Join(errs...)
}

// warn prints a warning for each misspelt KEELSON_ variable, and for each value that ends in a carriage return.
func (f *flags) warn() {
	p := f.program
	for _, entry := range p.environ {
		if name, _, _ := strings.Cut(entry, "="); f.ofServer && strings.HasPrefix(name, "KEELSON_") {
			_, warnings, _ := config.Parse(config.Input{Environ: []string{strings.TrimRight(entry, "\r")}})
			for _, w := range warnings {
				p.warn(w.Flag, w.Text)
			}
		}
	}
	f.set.VisitAll(func(fl *flag.Flag) {
		source, value := "--"+fl.Name, fl.Value.String()
		if from, ok := f.environ[fl.Name]; ok && !f.given(fl.Name) {
			source, value = from.name, p.getenv(from.name)
		}
		if strings.HasSuffix(value, "\r") {
			p.warn(source, "the value ends in a carriage return: save the file that sets it with Unix line ends")
		}
	})
}

// overrides reports whether the first flag takes precedence over the second. The command line wins over the environment.
// Between two environment variables, the higher rank wins: KEELSON_X over ETCD_X.
func (f *flags) overrides(name, other string) bool {
	if f.given(name) || f.given(other) {
		return !f.given(other)
	}
	return f.environ[name].rank > f.environ[other].rank
}

func (p *program) getenv(name string) (value string) {
	for _, e := range p.environ {
		if v, ok := strings.CutPrefix(e, name+"="); ok {
			value = v
		}
	}
	return value
}

// parse parses the flags and returns the positional arguments. As in etcdctl, flags may follow arguments. --help prints the help.
func (f *flags) parse(args []string) (rest []string, err error) {
	for {
		switch err := units.Parse(f.set, args); {
		case errors.Is(err, flag.ErrHelp):
			fmt.Fprint(f.program.stdout, f.help.String())
			return nil, err
		case err != nil:
			return nil, errUsage{err}
		}
		n := len(args) - f.set.NArg()
		if f.set.NArg() == 0 || n > 0 && args[n-1] == "--" {
			f.warn()
			return append(rest, f.set.Args()...), f.environError()
		}
		rest, args = append(rest, f.set.Arg(0)), f.set.Args()[1:]
	}
}

// parseAlone parses the flags of a command that takes no positional arguments.
func (f *flags) parseAlone(args []string) error {
	rest, err := f.parse(args)
	if err == nil && len(rest) > 0 {
		return usageError("unexpected argument %q", rest[0])
	}
	return err
}

// parseFile parses the flags of a command that takes a file.
func (f *flags) parseFile(args []string) (file string, err error) {
	rest, err := f.parse(args)
	switch {
	case err != nil:
		return "", err
	case len(rest) == 0:
		return "", usageError("the FILE is missing")
	case len(rest) > 1:
		return "", usageError("unexpected argument %q", rest[1])
	}
	return rest[0], nil
}

// given reports whether a flag was set on the command line.
func (f *flags) given(name string) (yes bool) {
	f.set.Visit(func(g *flag.Flag) { yes = yes || g.Name == name })
	return yes
}

// errUsage marks an error in the command line. The exit code is then 2.
type errUsage struct{ error }

func (e errUsage) Unwrap() error { return e.error }

func usageError(format string, args ...any) error { return errUsage{fmt.Errorf(format, args...)} }
