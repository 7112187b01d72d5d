package cli

import (
	"fmt"
	"strings"
	"time"
	"unicode"

	"github.com/keelson-io/keelson/internal/cli/command"
)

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
