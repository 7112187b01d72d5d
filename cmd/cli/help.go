package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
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
		c = Serve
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

// cmdCompletion is "keelson completion".
var cmdCompletion = &command.Command{
	Name:    "completion",
	Brief:   "print shell completions",
	Summary: "Print a script that makes the shell complete commands and flags.",
	Examples: [2]string{
		"keelson completion bash > /etc/bash_completion.d/keelson",
		"keelson completion fish > ~/.config/fish/completions/keelson.fish",
	},
	Usage: []string{"SHELL"},
	Details: `To load it at each start of the shell, add a line:

  ~/.bashrc                    source <(keelson completion bash)
  ~/.zshrc, after compinit     source <(keelson completion zsh)
  ~/.config/fish/config.fish   keelson completion fish | source`,
	MaxArgs:   command.AnyNumber,
	Choices:   []string{"bash", "zsh", "fish"},
	NewRunner: func() command.Runner { return new(completionCommand) },
}

// A shellScript is the completion script of one shell. The script matches the words before the cursor, each followed by a space,
// against one rule for each command. It offers the flags if the current word begins with a dash, else the subcommands, else files.
type shellScript struct {
	// rule is a format. Its arguments are the command and a space, its subcommands, and its flags.
	head, rule, tail string
}

const shellRule = "\t'%[1]s') offers='%[2]s' flags='%[3]s' ;;\n\t'%[1]s'*) flags='%[3]s' ;;\n"

var shellScripts = map[string]shellScript{
	"bash": {`_keelson() {
	local i before='' offers='' flags='' word=${COMP_WORDS[COMP_CWORD]}
	for ((i = 1; i < COMP_CWORD; i++)); do before+="${COMP_WORDS[i]} "; done
	case $before in
`, shellRule, `	esac
	if [[ $word == -* ]]; then offers=$flags; fi
	COMPREPLY=($(compgen -W "$offers" -- "$word"))
}
complete -o default -F _keelson keelson
`},
	"zsh": {`#compdef keelson
_keelson() {
	local i before='' offers='' flags=''
	for ((i = 2; i < CURRENT; i++)); do before+="${words[i]} "; done
	case $before in
`, shellRule, `	esac
	if [[ $PREFIX == -* ]]; then offers=$flags; fi
	compadd -- ${=offers} || { compset -P '--*='; _files }
}
if [[ $funcstack[1] == _keelson ]]; then _keelson; else compdef _keelson keelson; fi
`},
	"fish": {`function __keelson_words
	set -l before ''
	set -l offers
	set -l flags
	for word in (commandline -opc)[2..]; set before "$before$word "; end
	switch $before
`, "\tcase '%[1]s'; set offers %[2]s; set flags %[3]s\n\tcase '%[1]s*'; set flags %[3]s\n", `	end
	if string match -qr -- '^-[^=]*$' (commandline -ct); set offers $flags; end
	string join -- \n $offers
end
complete -c keelson -f -n '__keelson_words | string length -q' -a '(__keelson_words)'
`},
}

type completionCommand struct{}

func (completionCommand) Define(*command.Flags) {}

func (completionCommand) Run(_ context.Context, p *command.Program, args []string) error {
	script, ok := shellScripts[strings.Join(args, " ")]
	if !ok {
		return command.UsageError("name one shell: bash, zsh or fish")
	}
	_, err := fmt.Fprint(p.Stdout, script.head, script.rules("", Serve), script.tail)
	return err
}

// rules returns the rules for a name, which has the flags of c. Those for its subcommands come first, because the first match counts.
func (s shellScript) rules(name string, c *command.Command) (text string) {
	for _, child := range children(name) {
		text += s.rules(child.Name, child)
	}
	return text + fmt.Sprintf(s.rule, strings.TrimLeft(name+" ", " "), strings.Join(wordsAfter(name), " "), strings.Join(longFlags(c), " "))
}

// ManPages returns the man pages by file name: keelson.1, and one for each command. Their footers have the version and the date.
func ManPages(version string, date time.Time) map[string]string {
	pages := map[string]string{}
	add := func(name, summary, body string) {
		var head roff
		fmt.Fprintf(&head, ".TH %s 1 %s \"Keelson %s\" \"Keelson Manual\"\n", strings.ToUpper(name), date.UTC().Format(time.DateOnly), version)
		head.WriteString(".nh\n.ad l\n") // a hyphenated flag could not be copied
		head.section("Name")
		head.text(name + " - " + strings.TrimSuffix(summary, "."))
		pages[name+".1"] = head.String() + body
	}
	add("keelson", "an etcd v3 server that keeps its data in SQL", manOverview())
	for _, c := range allCommands() {
		add(manName(c.Name), c.Summary, manCommand(c))
	}
	return pages
}

func manName(name string) string { return strings.ReplaceAll(join("keelson", name), " ", "-") }

func manOverview() string {
	var r roff
	r.section("Synopsis")
	r.verbatim("keelson [flags]", "keelson COMMAND [flags]")
	r.section("Description")
	r.text("Without a command, keelson runs a server. keelson-serve(1) lists its flags.")
	for _, g := range table() {
		r.section(g.title)
		r.commands(g.commands)
	}
	r.section("Files")
	r.item("/etc/keelson/keelson.env", "The settings of keelson.service.")
	r.item("/etc/keelson/keelson.yaml", "Its settings after keelson init or keelson join.")
	r.item("/var/lib/keelson/data", "Its data.")
	r.item("/var/lib/keelson/pki", "The keys and certificates that those commands make.")
	r.item("/usr/share/doc/keelson", "The manual.")
	r.section("Exit status")
	r.text("0 after success, 1 after a failure, and 2 after wrong usage.")
	return r.String()
}

func manCommand(c *command.Command) string {
	var r roff
	if len(c.Usage) > 0 {
		r.section("Synopsis")
		r.verbatim(usageLines(c)...)
	}
	r.section("Description")
	r.text(c.Summary)
	for _, p := range paragraphs(c.Details) {
		r.WriteString(".PP\n")
		if strings.HasPrefix(p, " ") {
			r.verbatim(p)
		} else {
			r.text(p)
		}
	}
	if below := children(c.Name); len(below) > 0 {
		r.section("Commands")
		r.commands(below)
	}
	for _, s := range c.Sections() {
		r.section(s.Title)
		for _, row := range s.Rows {
			r.item(row.Syntax, row.Text)
			if len(row.Variables) > 0 {
				r.text("(" + strings.Join(row.Variables, ", ") + ")")
			}
		}
	}
	r.section("Examples")
	r.verbatim(c.Examples[:]...)
	r.section("See also")
	r.text("keelson(1)")
	return r.String()
}

// roff builds a page in the language of man(7).
type roff struct{ strings.Builder }

// roffEscapes has the characters that roff would interpret, or replace with typographic ones.
var roffEscapes = map[rune]string{'\\': `\e`, '-': `\-`, '\'': `\(aq`, '`': `\(ga`, '"': `\(dq`, '~': `\(ti`, '^': `\(ha`}

func (r *roff) text(text string) {
	for line := range strings.SplitSeq(text, "\n") {
		if strings.HasPrefix(line, ".") {
			r.WriteString(`\&`)
		}
		for _, c := range line {
			switch {
			case roffEscapes[c] != "":
				r.WriteString(roffEscapes[c])
			case c > unicode.MaxASCII:
				fmt.Fprintf(r, `\[u%04X]`, c)
			default:
				r.WriteRune(c)
			}
		}
		r.WriteByte('\n')
	}
}

func (r *roff) section(title string) {
	r.WriteString(".SH ")
	r.text(strings.ToUpper(title))
}

func (r *roff) verbatim(lines ...string) {
	r.WriteString(".nf\n")
	r.text(strings.Join(lines, "\n"))
	r.WriteString(".fi\n")
}

func (r *roff) item(name, text string) {
	r.WriteString(".TP\n.B ")
	r.text(name)
	r.text(text)
}

func (r *roff) commands(list []*command.Command) {
	for _, c := range list {
		r.item(manName(c.Name)+"(1)", c.Summary)
	}
}
