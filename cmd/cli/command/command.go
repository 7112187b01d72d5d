// Package command describes a command as data, and parses its flags and variables. It knows no particular command.
package command

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"

	"golang.org/x/term"

	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/machine"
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

// Program holds the inputs and outputs of one run, so that tests can replace them.
type Program struct {
	// Name is what the program was called as. Path is the same with its directory, if that was typed.
	Name, Path     string
	Args           []string
	Environ        []string
	Stdin          io.Reader
	Stdout, Stderr io.Writer
	// Proc is the directory in which commands look for the servers of this machine: /proc. If it is empty, they do not look.
	Proc string
	// Root is the directory below which commands look for the files of the package: /. If it is empty, there is no package.
	Root string
	// Systemctl runs systemctl, and returns its standard output. If it is nil, there is no package.
	Systemctl func(ctx context.Context, args ...string) (string, error)
	// Journalctl runs journalctl in the same way. Optional.
	Journalctl func(ctx context.Context, args ...string) (string, error)
	// Machine has the network and the wall clock.
	Machine machine.Machine
	// Flags are those of the running command.
	Flags *Flags
	// RealNames is set if the command may read copies of files. It puts the names of the originals into a message.
	RealNames func(message string) string

	bar *display.ProgressLine
	// background has the lines of NoteOnFailure.
	background []string
}

// Getenv returns the value of a variable, or "".
func (p *Program) Getenv(name string) (value string) {
	for _, e := range p.Environ {
		if v, ok := strings.CutPrefix(e, name+"="); ok {
			value = v
		}
	}
	return value
}

// Message returns the text of an error for the user.
func (p *Program) Message(err error) string {
	if p.RealNames == nil {
		return err.Error()
	}
	return p.RealNames(err.Error())
}

// Warn prints a warning about a flag or a variable.
func (p *Program) Warn(subject, text string) {
	fmt.Fprintf(p.Stderr, "keelson: warning: %s: %s\n", subject, text)
}

// Note prints lines for the user on standard error.
func (p *Program) Note(lines ...string) {
	for _, line := range lines {
		p.Progress().Clear()
		fmt.Fprintln(p.Stderr, human.Escape(line))
	}
}

// NoteOnFailure keeps a line that is of use only beside an error, such as which server --local has found.
func (p *Program) NoteOnFailure(line string) { p.background = append(p.background, line) }

// Failed prints the lines of NoteOnFailure. It is called before the command's error is printed.
func (p *Program) Failed() { p.Note(p.background...) }

// Progress returns the status line. It is cleared when the command ends.
func (p *Program) Progress() *display.ProgressLine {
	if p.bar == nil {
		p.bar = display.NewProgressLine(p.Stderr)
	}
	return p.bar
}

// WantsJSON reports whether -w asks for JSON.
func (p *Program) WantsJSON() bool { return p.Flags.Format == FormatJSON }

// Result prints v as JSON, or the text with an end of line, as -w says.
func (p *Program) Result(v any, text string) error {
	p.Progress().Clear()
	if p.WantsJSON() {
		return display.WriteJSON(p.Stdout, v)
	}
	_, err := fmt.Fprintln(p.Stdout, strings.TrimSuffix(text, "\n"))
	return err
}

// Verdict prints v as Result does. It returns ErrReported unless v is a good result.
func (p *Program) Verdict(v fmt.Stringer, good bool) error {
	if err := p.Result(v, v.String()); err != nil || good {
		return err
	}
	return ErrReported
}

// Printer returns a printer for many results.
func (p *Program) Printer() display.Printer {
	return display.Printer{JSON: p.WantsJSON(), Stdout: p.Stdout, Bar: p.Progress()}
}

// CanAsk reports whether the input and the errors are on a terminal.
func (p *Program) CanAsk() bool { return IsTerminal(p.Stdin) && IsTerminal(p.Stderr) }

// Ask prints a question, and returns the line that the user types. It returns "" at once unless CanAsk.
func (p *Program) Ask(ctx context.Context, question string) string {
	if !p.CanAsk() {
		return ""
	}
	fmt.Fprint(p.Stderr, question)
	answer := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(p.Stdin).ReadString('\n') // the end of the input is an empty answer
		answer <- line
	}()
	var line string
	select {
	case line = <-answer:
	case <-ctx.Done():
	}
	if !strings.HasSuffix(line, "\n") {
		fmt.Fprintln(p.Stderr)
	}
	return strings.TrimSpace(line)
}

// Confirm asks whether to go on, for a command that has --yes and has changed nothing yet. It returns an error unless the user agrees.
// Every confirmation uses it, after the command has printed what it would do.
func (p *Program) Confirm(ctx context.Context) error {
	if !p.CanAsk() {
		return errors.New("nothing was changed, because there is no terminal to ask on: give --yes")
	}
	if answer := strings.ToLower(p.Ask(ctx, "Continue? Type yes: ")); answer != "yes" && answer != "y" {
		return errors.New("nothing was changed")
	}
	return nil
}

// IsTerminal reports whether a stream is a terminal.
func IsTerminal(stream any) bool {
	f, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}
