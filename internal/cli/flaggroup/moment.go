package flaggroup

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
)

// MomentHelp describes a flag that SetMomentOrLatest parses.
const MomentHelp = "latest, " + source.MomentForms

// SetMoment returns the function that parses a flag's value into *to.
func SetMoment(f *command.Flags, to *source.Moment) func(string) error {
	return func(text string) (err error) {
		*to, err = source.ParseMoment(text, f.Program.Machine.Now())
		return err
	}
}

// SetMomentOrLatest is like SetMoment, but also takes "latest".
func SetMomentOrLatest(f *command.Flags, to *source.Moment) func(string) error {
	return func(text string) (err error) {
		*to, err = source.ParseMomentOrLatest(text, f.Program.Machine.Now())
		return err
	}
}

// EchoMoment prints the time that a flag was understood as. It prints nothing for a revision.
func EchoMoment(p *command.Program, flag string, m source.Moment) {
	if !m.Time.IsZero() {
		fmt.Fprintf(p.Stderr, "%s is %s (%s).\n", flag, display.Time(m.Time.UnixMilli()), m.Time.Format("Mon 2 Jan 15:04:05 MST"))
	}
}

// restOfTime matches the second word of a time that was typed without quotes, as in "--since 2h ago".
var restOfTime = regexp.MustCompile(`^(?i:ago|utc|\d{1,2}:\d\d(:\d\d)?|[\d:]*[ap]m)$`)

// momentFlag matches the flags that take a moment.
var momentFlag = regexp.MustCompile(`^--?(to|since|until)$`)

// CheckQuotes refuses an argument that seems to be part of a time. It would otherwise count as the prefix, and select no key.
func CheckQuotes(f *command.Flags, args []string) error {
	for _, word := range args[len(f.ArgsFromFlags):] {
		if restOfTime.MatchString(word) || continuesMoment(f.Line, word) {
			return command.UsageError("%q seems to be part of a time: put the whole time in quotes. If it is the prefix, write --prefix=%s", word, word)
		}
	}
	return nil
}

// continuesMoment reports whether word follows a flag's moment on the command line, and the two are a moment too, as in "--to 2 hours".
func continuesMoment(all []string, word string) bool {
	for i, arg := range all {
		name, text, joined := strings.Cut(arg, "=")
		after := all[i+1:]
		if !joined && len(after) > 0 {
			text, after = after[0], after[1:]
		}
		if !momentFlag.MatchString(name) || len(after) == 0 || after[0] != word || word == "" {
			continue
		}
		if source.Continues(text, word) {
			return true
		}
	}
	return false
}
