package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/servecmd"
)

// cmdHelp is "keelson help".
var cmdHelp = &command.Command{
	Name:    "help",
	Brief:   "describe a command",
	Summary: "List the commands, or describe one.",
	Examples: [2]string{
		"keelson help",
		"keelson help backup verify",
	},
	Usage:     []string{"[COMMAND]"},
	MaxArgs:   command.AnyNumber,
	NewRunner: func() command.Runner { return new(helpCommand) },
}

type helpCommand struct{}

func (helpCommand) Define(*command.Flags) {}

func (helpCommand) Run(_ context.Context, p *command.Program, args []string) error {
	if len(args) == 0 {
		_, err := io.WriteString(p.Stdout, overview())
		return err
	}
	c, _ := lookup(args)
	if c == nil {
		return command.UsageError("there is no command %q", strings.Join(args, " "))
	}
	return writeHelp(p.Stdout, c)
}

const (
	// helpWidth is the most columns of a line of help.
	helpWidth = 100
	// The overview has two columns of this width, so that it fits a terminal of 80 by 24.
	overviewColumn = 40
	// nameColumn is the width of a command's word in a list, and flagColumn that of a flag.
	nameColumn, flagColumn = 10, 31
)

// overview lists the commands of one word.
func overview() string {
	groups := table()
	left, right := listGroups(groups[:len(groups)/2]), listGroups(groups[len(groups)/2:])
	var b strings.Builder
	b.WriteString("Keelson is an etcd v3 server on SQL. For details, run: keelson COMMAND --help\n")
	for i := range max(len(left), len(right)) {
		left, right = append(left, ""), append(right, "")
		b.WriteString(strings.TrimRight(fmt.Sprintf("%-*s%s", overviewColumn, left[i], right[i]), " ") + "\n")
	}
	return b.String()
}

func listGroups(groups []group) (lines []string) {
	for _, g := range groups {
		lines = append(lines, "", g.title)
		for _, c := range g.commands {
			if c.Name == lastWord(c) {
				lines = append(lines, fmt.Sprintf("  %-*s %s", nameColumn, c.Name, c.Brief))
			}
		}
	}
	return lines
}

// writeHelp writes the help of a command. For nil it writes the overview and the server's help.
func writeHelp(w io.Writer, c *command.Command) error {
	var b strings.Builder
	if c == nil {
		b.WriteString(overview() + "\n")
		c = servecmd.Serve
	}
	fmt.Fprintf(&b, "%s\n\n  %s\n  %s\n", c.Summary, c.Examples[0], c.Examples[1])
	if len(c.Usage) > 0 {
		fmt.Fprintf(&b, "\nUsage:\n\n  %s\n", strings.Join(usageLines(c), "\n  "))
	}
	if below := children(c.Name); len(below) > 0 {
		b.WriteString("\nCommands (each has its own --help):\n\n")
		for _, child := range below {
			b.WriteString(helpRow(lastWord(child), nameColumn, child.Summary))
		}
	}
	for _, text := range paragraphs(c.Details) {
		if strings.HasPrefix(text, " ") {
			b.WriteString("\n" + text + "\n")
		} else {
			b.WriteString("\n" + strings.Join(display.Wrap(text, helpWidth), "\n") + "\n")
		}
	}
	for _, s := range c.Sections() {
		b.WriteString("\n" + s.Title + ":\n\n")
		for _, row := range s.Rows {
			b.WriteString(helpRow(row.Syntax, flagColumn, row.Text))
		}
	}
	_, err := io.WriteString(w, b.String())
	return err
}

func usageLines(c *command.Command) (lines []string) {
	for _, form := range c.Usage {
		lines = append(lines, join("keelson "+c.Name, form))
	}
	return lines
}

func paragraphs(text string) []string {
	return slices.DeleteFunc(strings.Split(text, "\n\n"), func(s string) bool { return s == "" })
}

// helpRow returns a name in a column of this width, and a text beside it. The text begins below a name that is too long.
func helpRow(name string, width int, text string) string {
	const margin, gap = "  ", " "
	indent := margin + strings.Repeat(" ", width) + gap
	first := fmt.Sprintf("%s%-*s%s", margin, width, name, gap)
	if utf8.RuneCountInString(name) > width {
		first = margin + name + "\n" + indent
	}
	return first + strings.Join(display.Wrap(text, helpWidth-len(indent)), "\n"+indent) + "\n"
}
