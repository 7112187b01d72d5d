package command

import (
	"errors"
	"slices"
	"strconv"
	"strings"
)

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
