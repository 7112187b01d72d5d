package command

import (
	"cmp"
	"errors"
	"flag"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/server/config"
)

// Flags holds the flags of one command. The help lists them in the order of their definition.
type Flags struct {
	Program *Program
	set     *flag.FlagSet
	environ map[string]fromEnviron // keyed by flag name
	// ofServer maps each of the server's flags whose variable the command reads to the command's flag.
	ofServer map[string]string
	sections []*Section
	current  *Section

	// Format is the value of -w.
	Format string
	// Line has the arguments as they were typed.
	Line []string
	// BareAtEnd is a flag that is dropped if it is the last word, and so lacks its value. Optional.
	BareAtEnd string
	// ClientOnlyWith is a flag without which the command has no use for the flags of Client. Optional.
	ClientOnlyWith string
	// ArgsFromFlags has the values of flags that stand for an argument. They come before the other arguments.
	ArgsFromFlags []string
}

// fromEnviron describes the environment variable that set a flag.
type fromEnviron struct {
	name string
	err  error // set if the value is invalid
}

// NewFlags returns an empty set of flags.
func NewFlags(p *Program) *Flags {
	f := &Flags{Program: p, set: flag.NewFlagSet("", flag.ContinueOnError), environ: map[string]fromEnviron{}, Format: FormatSimple}
	f.ofServer = map[string]string{}
	f.set.SetOutput(io.Discard)
	f.current = &Section{Title: "Flags"}
	f.sections = []*Section{f.current}
	return f
}

// Section is a part of the help of a command's flags.
type Section struct {
	Title string
	Rows  []FlagHelp
}

// SectionOf returns the help of flags that another program has defined.
func SectionOf(title string, flags []*flag.Flag) *Section {
	s := &Section{Title: title}
	for _, fl := range flags {
		row := FlagHelp{Syntax: "--" + fl.Name, Text: fl.Usage}
		if !isSwitch(fl) {
			row.Syntax += " VALUE"
		}
		if fl.DefValue != "" && fl.DefValue != "false" {
			row.Text += " (default: " + fl.DefValue + ")"
		}
		s.Rows = append(s.Rows, row)
	}
	return s
}

// isSwitch reports whether a flag needs no value.
func isSwitch(fl *flag.Flag) bool {
	b, ok := fl.Value.(interface{ IsBoolFlag() bool })
	return ok && b.IsBoolFlag()
}

// FlagHelp is the help of one flag, or of a few that belong together.
type FlagHelp struct {
	Syntax, Text string
	// Variables has the first variable of each flag that has one.
	Variables []string
}

// Names returns the names of the flags, without dashes.
func (h FlagHelp) Names() (names []string) {
	for word := range strings.FieldsSeq(h.Syntax) {
		if strings.HasPrefix(word, "-") {
			name, _, _ := strings.Cut(strings.Trim(word, "-,"), "=")
			names = append(names, name)
		}
	}
	return names
}

// Under puts the flags that define defines into the section with this title.
func (f *Flags) Under(title string, define func()) {
	before := f.current
	i := slices.IndexFunc(f.sections, func(s *Section) bool { return s.Title == title })
	if i < 0 {
		i = len(f.sections)
		f.sections = append(f.sections, &Section{Title: title})
	}
	f.current = f.sections[i]
	define()
	f.current = before
}

// Own defines flags that have no environment variables. Its parameters are:
//   - syntax: the flags' names, as in "-n, --name VALUE".
//   - text: their description in the help.
//   - to: pointers that receive the flags' values, in the order of the names. The initial values are the defaults.
//     If there are more names than pointers, the extra names share the last pointer.
func (f *Flags) Own(syntax, text string, to ...any) { f.add(nil, syntax, text, to) }

const clientPrefix = "ETCDCTL_"

// Client is like Own, but also reads the flags' values from etcdctl's environment variables.
func (f *Flags) Client(syntax, text string, to ...any) {
	f.add(func(name string) []string {
		return []string{clientPrefix + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))}
	}, syntax, text, to)
}

// Server is like Own, but also reads the flags' values from the server's environment variables.
func (f *Flags) Server(syntax, text string, to ...any) { f.ServerAs("", syntax, text, to...) }

// ServerAs is like Server, for a flag that the server has under another name.
func (f *Flags) ServerAs(serverFlag, syntax, text string, to ...any) {
	f.add(func(name string) []string {
		its := cmp.Or(serverFlag, name)
		f.ofServer[its] = name
		return config.Variables(its)
	}, syntax, text, to)
}

func (f *Flags) add(variables func(flag string) []string, syntax, text string, to []any) {
	row := FlagHelp{Syntax: syntax, Text: text}
	for i, name := range row.Names() {
		f.bind(name, to[min(i, len(to)-1)])
		if variables != nil {
			all := variables(name)
			row.Variables = append(row.Variables, all[0])
			f.read(name, all)
		}
	}
	f.current.Rows = append(f.current.Rows, row)
}

func (f *Flags) bind(name string, to any) {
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
		f.set.Var(human.DurationFlag(to), name, "")
	case func(string) error:
		f.set.Func(name, "", to)
	default:
		f.set.Var(to.(flag.Value), name, "")
	}
}

// read sets a flag from the first non-empty environment variable in variables.
func (f *Flags) read(name string, variables []string) {
	for _, v := range variables {
		text := f.Program.Getenv(v)
		if text == "" {
			continue
		}
		from := fromEnviron{name: v}
		if err := f.set.Lookup(name).Value.Set(text); err != nil {
			from.err = UsageError("the variable %s has an invalid value for --%s: %v", v, name, human.ExplainFlagError(f.set, name, err))
		}
		f.environ[name] = from
		return
	}
}

// environError returns an error for invalid environment variables. It ignores a variable whose flag is on the command line.
func (f *Flags) environError() error {
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(f.environ)) {
		unused := f.ClientOnlyWith != "" && !f.Given(f.ClientOnlyWith) && strings.HasPrefix(f.environ[name].name, clientPrefix)
		if !f.Given(name) && !unused {
			errs = append(errs, f.environ[name].err)
		}
	}
	return errors.Join(errs...)
}

// checkSpelling returns an error if the command would miss a setting that protects data, because its variable is misspelt.
// It prints a warning for each other misspelt KEELSON_ variable.
func (f *Flags) checkSpelling() error {
	if len(f.ofServer) == 0 {
		return nil
	}
	for _, u := range config.UnrecognizedVariables(f.Program.Environ) {
		switch name := cmp.Or(f.ofServer[u.Meant], u.Meant); {
		case u.Err != nil && f.set.Lookup(name) != nil && !f.Given(name) && !f.InEnviron(name):
			return AsUsage(u.Err)
		case strings.HasPrefix(u.Flag, "KEELSON_"):
			f.Program.Warn(u.Flag, u.Text)
		}
	}
	return nil
}

// warn prints a warning for each value that ends in a carriage return.
func (f *Flags) warn() {
	p := f.Program
	f.set.VisitAll(func(fl *flag.Flag) {
		source, value := "--"+fl.Name, fl.Value.String()
		if from, ok := f.environ[fl.Name]; ok && !f.Given(fl.Name) {
			source, value = from.name, p.Getenv(from.name)
		}
		if strings.HasSuffix(value, "\r") {
			p.Warn(source, "the value ends in a carriage return: save the file that sets it with Unix line ends")
		}
	})
}

// Parse parses the flags and returns the positional arguments. As in etcdctl, flags may follow arguments.
func (f *Flags) Parse(args []string) (rest []string, err error) {
	f.Line = args
	if last := len(args) - 1; last >= 0 && f.BareAtEnd != "" && args[last] == f.BareAtEnd {
		args = args[:last]
	}
	for {
		switch err := human.ParseFlags(f.set, args); {
		case errors.Is(err, flag.ErrHelp):
			return nil, err
		case err != nil:
			return nil, AsUsage(f.reword(err, args))
		}
		n := len(args) - f.set.NArg()
		if f.set.NArg() == 0 || n > 0 && args[n-1] == "--" {
			f.warn()
			return slices.Concat(f.ArgsFromFlags, rest, f.set.Args()), errors.Join(f.checkSpelling(), f.environError())
		}
		rest, args = append(rest, f.set.Arg(0)), f.set.Args()[1:]
	}
}

// UnknownFlagError is the error for a flag that the command lacks. Name has no dashes.
type UnknownFlagError struct{ Name string }

func (e UnknownFlagError) Error() string {
	return "there is no flag " + Dashed(human.Escape(e.Name))
}

// Dashed returns the name of a flag as the help writes it.
func Dashed(name string) string {
	if len(name) == 1 {
		return "-" + name
	}
	return "--" + name
}

// reword replaces the errors of package flag for an unknown flag and for a missing value. That package stops at the wrong word.
func (f *Flags) reword(err error, args []string) error {
	used := args[:len(args)-f.set.NArg()]
	for i := 0; i < len(used); i++ {
		name, _, hasValue := strings.Cut(strings.TrimLeft(used[i], "-"), "=")
		known := f.set.Lookup(name)
		if known == nil {
			return UnknownFlagError{name}
		}
		if hasValue || isSwitch(known) {
			continue
		}
		if i++; i == len(args) {
			return errors.New(Dashed(name) + " needs a value")
		}
	}
	return err
}

// Given reports whether a flag was set on the command line.
func (f *Flags) Given(name string) (yes bool) {
	f.set.Visit(func(g *flag.Flag) { yes = yes || g.Name == name })
	return yes
}

// FirstGiven returns the first of the names whose flag is on the command line, or "".
func (f *Flags) FirstGiven(names ...string) string {
	if i := slices.IndexFunc(names, f.Given); i >= 0 {
		return names[i]
	}
	return ""
}

// OnlyGiven reports whether the command line has no other flags than these.
func (f *Flags) OnlyGiven(names ...string) bool {
	only := true
	f.set.Visit(func(g *flag.Flag) { only = only && slices.Contains(names, g.Name) })
	return only
}

// InEnviron reports whether the variable of a flag is set.
func (f *Flags) InEnviron(name string) bool { return f.environ[name].name != "" }

// Value returns the value of a flag, or nil if the command does not have that flag.
func (f *Flags) Value(name string) flag.Value {
	if fl := f.set.Lookup(name); fl != nil {
		return fl.Value
	}
	return nil
}

// Text returns the value of a flag as it can be typed.
func (f *Flags) Text(name string) string { return f.set.Lookup(name).Value.String() }

// The values of -w that several commands have.
const (
	FormatSimple = "simple"
	FormatJSON   = "json"
	FormatTable  = "table"
)

// Output defines -w and --json. Every command that prints has simple and json, and a list has table too. The text describes the JSON.
func (f *Flags) Output(text string, more ...string) {
	others := append([]string{FormatSimple}, more...)
	choices := strings.Join(others, ", ") + " or " + FormatJSON
	f.Own("-w, --write-out FORMAT", choices+". JSON has "+text, func(format string) error {
		if format != FormatJSON && !slices.Contains(others, format) {
			return errors.New("unknown format: use " + choices)
		}
		f.Format = format
		return nil
	})
	f.Own("--json", "the same as -w json", SwitchFunc(func(text string) error {
		switch on, err := strconv.ParseBool(text); {
		case err != nil:
			return errors.New("--json takes true or false")
		case on:
			f.Format = FormatJSON
		case f.Format == FormatJSON:
			f.Format = FormatSimple
		}
		return nil
	}))
}

// DryRun defines --dry-run. Every command that destroys something has it. The text says what the command then does.
func (f *Flags) DryRun(text string, to *bool) { f.Own("--dry-run", text+", and change nothing", to) }

// Apply defines --apply for a command that is a dry run by default. It takes --dry-run too. Call CheckApply after the parsing.
func (f *Flags) Apply(to *bool) {
	f.Own("--apply", "make the changes", to)
	f.Own("--dry-run", "change nothing, as without --apply", new(bool))
}

// CheckApply refuses --apply and --dry-run if they contradict each other.
func (f *Flags) CheckApply() error {
	if f.Given("dry-run") && f.Text("dry-run") == f.Text("apply") {
		return UsageError("give either --dry-run or --apply")
	}
	return nil
}

// SwitchFunc is a flag that needs no value. Without one, the function gets "true".
type SwitchFunc func(string) error

func (SwitchFunc) String() string { return "" }

func (SwitchFunc) IsBoolFlag() bool { return true }

func (s SwitchFunc) Set(text string) error { return s(text) }
