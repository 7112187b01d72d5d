package command

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
)

// Command describes a command. Help, completion, suggestions and the reference are made from these fields.
type Command struct {
	// Name has the words after "keelson". A command of two words belongs to the one that has the first.
	Name string
	// Brief has a few words for the list in "keelson help". Only commands of one word need it.
	Brief string
	// Summary is one sentence.
	Summary  string
	Examples [2]string
	// Usage has a line for each form, without "keelson" and the name.
	Usage []string
	// Details has paragraphs, which the help wraps. A line that begins with a space stays as it is.
	Details string
	// Synonyms are words that people try instead of the name. Choices are the words that an argument can be.
	Synonyms, Choices []string

	// Needs names the first argument if it is required, as in "the KEY". MaxArgs is the largest number of arguments, or AnyNumber.
	Needs   string
	MaxArgs int

	// NewRunner returns the state of one run. Foreign takes its place for a command line that another program has defined.
	// A command with neither only holds others.
	NewRunner func() Runner
	Foreign   *ForeignLine
}

// AnyNumber sets no limit for the arguments of a command.
const AnyNumber = math.MaxInt

// Runner is one run of a command.
type Runner interface {
	// Define defines the flags. It must do nothing else, because the help calls it too.
	Define(f *Flags)
	// Run is called when the flags are parsed, with the other arguments.
	Run(ctx context.Context, p *Program, args []string) error
}

// ForeignLine is a command that parses the flags of etcd or of kine.
type ForeignLine struct {
	// Run gets all arguments. It returns flag.ErrHelp if they ask for the help.
	Run func(ctx context.Context, p *Program, args []string) error
	// Sections returns the help of the flags.
	Sections func() []*Section
}

// Run parses the arguments, and runs the command. It returns flag.ErrHelp if they ask for the help.
func (c *Command) Run(ctx context.Context, p *Program, args []string) error {
	if c.Foreign != nil {
		return c.Foreign.Run(ctx, p, args)
	}
	r := c.NewRunner()
	p.Flags = NewFlags(p)
	r.Define(p.Flags)
	args, err := p.Flags.Parse(args)
	switch {
	case err != nil:
		return err
	case len(args) == 0 && c.Needs != "":
		return UsageError("%s is missing", c.Needs)
	case len(args) > c.MaxArgs:
		return UsageError("unexpected argument %q", args[c.MaxArgs])
	}
	defer p.Progress().Clear()
	return r.Run(ctx, p, args)
}

// Sections returns the help of the flags.
func (c *Command) Sections() []*Section {
	if c.Foreign != nil {
		return c.Foreign.Sections()
	}
	f := NewFlags(new(Program))
	if c.NewRunner != nil {
		c.NewRunner().Define(f)
	}
	return slices.DeleteFunc(f.sections, func(s *Section) bool { return len(s.Rows) == 0 })
}

// FlagNames returns the names of the flags without their dashes.
func (c *Command) FlagNames() (names []string) {
	for _, s := range c.Sections() {
		for _, row := range s.Rows {
			names = append(names, row.Names()...)
		}
	}
	return names
}

// errUsage marks an error in the command line. The exit code is then 2.
type errUsage struct{ error }

func (e errUsage) Unwrap() error { return e.error }

// AsUsage marks an error as one of the command line.
func AsUsage(err error) error { return errUsage{err} }

// IsUsage reports whether an error is one of the command line.
func IsUsage(err error) bool { return errors.As(err, new(errUsage)) }

// UsageError formats an error of the command line.
func UsageError(format string, args ...any) error { return errUsage{fmt.Errorf(format, args...)} }

// ErrReported makes the command fail without another message: the reason is already printed.
var ErrReported = errors.New("the command has failed")
