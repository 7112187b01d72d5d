package remedy

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/human"
)

// Paragraph is some sentences, and the command to which the last one leads. The sentences lack their last punctuation mark.
type Paragraph struct {
	Sentences string
	// Command is a line for a shell, or "".
	Command string
}

// Prose returns the sentences with their last punctuation mark, on one line that is safe to print.
func (p Paragraph) Prose() string {
	text := human.Escape(strings.ReplaceAll(p.Sentences, "\n", " "))
	if p.Command != "" {
		return text + ":"
	}
	return text + "."
}

// Paragraphs renders the plan for a reader on the machine here, which therefore is not named. here may be "".
func (p Plan) Paragraphs(here string) []Paragraph { return p.render(here, -1) }

// render leaves out the command of one step of the first way, unless bare is -1.
func (p Plan) render(here string, bare int) (all []Paragraph) {
	for w, way := range p {
		var open Paragraph
		add := func(sentence string) {
			if open.Sentences != "" {
				open.Sentences += ". "
			}
			open.Sentences += Capital(sentence)
		}
		for i, s := range way.Steps {
			if w == 0 && i == bare {
				s.Words = nil
			}
			add(way.lead(w, i) + s.phrase(here, way.lead(w, i) != ""))
			if len(s.Words) > 0 {
				open.Command = s.Words.String()
				all = append(all, open)
				open = Paragraph{}
			}
			if s.Note != "" {
				add(s.Note)
			}
		}
		if way.Loses != "" {
			add("this loses " + way.Loses)
		}
		if open.Sentences != "" {
			all = append(all, open)
		}
	}
	return all
}

// lead returns the words before a step.
func (w Way) lead(way, step int) string {
	switch {
	case step > 0:
		return "then "
	case w.If != "":
		return "if " + w.If + ", "
	case way > 0 && w.Steps[0].Action != ActionQuote:
		return "or "
	}
	return ""
}

// phrase returns the step's imperative. It ends with "run" if a command follows that the imperative does not explain.
func (s Step) phrase(here string, afterLead bool) string {
	machines := s.machinesFor(here)
	on := ""
	if machines != "" {
		on = " on " + machines
	}
	if s.Action == ActionRun {
		if machines != "" {
			on = "log in to " + machines + " and "
		}
		switch {
		case len(s.Words) == 0:
			return s.Target
		case afterLead:
			return s.Target + ". " + Capital(on+"run")
		}
		return "to " + s.Target + ", " + on + "run"
	}
	if s.Action == ActionRestart && (len(s.Machines) > 1 || slices.Contains(s.Machines, AllServers)) {
		on += ", one at a time"
	}
	return strings.NewReplacer("{target}", s.Target, "{value}", s.Value, "{setting}", s.setting(), "{on}", on).Replace(actions[s.Action].phrase)
}

func (s Step) machinesFor(here string) string {
	switch {
	case slices.Contains(s.Machines, AllServers):
		return "each machine"
	case slices.Equal(s.Machines, []string{here}):
		return ""
	}
	return List(s.Machines)
}

func (s Step) setting() string {
	switch {
	case s.Spelled != "" && s.Value != "":
		return s.Spelled + "=" + s.Value
	case s.Spelled != "":
		return s.Spelled
	case s.Action == ActionUnset && s.File != "":
		return s.Target + " from " + s.File
	case s.File != "":
		return `"` + s.Target + ": " + s.Value + `" in ` + s.File
	case s.Value == "", s.Value == "true":
		return "--" + s.Target
	}
	return "--" + s.Target + "=" + s.Value
}

// String returns the plan on one line, with all its commands and without the last full stop. It is for a log or an error.
func (p Plan) String() string { return p.Line("") }

// Line is like String, for a reader on the machine here.
func (p Plan) Line(here string) string { return join(p.Paragraphs(here)) }

// Released returns the fields "remedy" and "command" of the released formats. The command is the first one of the first way that
// connects to the store. The text has all other commands.
func (p Plan) Released(here string) (text string, command []string) {
	bare := -1
	if len(p) > 0 {
		bare = slices.IndexFunc(p[0].Steps, func(s Step) bool { return s.Connects })
	}
	if bare >= 0 {
		command = p[0].Steps[bare].Words
	}
	return join(p.render(here, bare)), command
}

func join(all []Paragraph) string {
	var parts []string
	for _, p := range all {
		if p.Command != "" {
			p.Sentences += ": " + p.Command
		}
		parts = append(parts, p.Sentences)
	}
	return strings.Join(parts, ". ")
}

// Screen returns the plan for a terminal: each way begins a line, and each command stands on a line of its own. wrap breaks prose
// into lines, and may be nil.
func (p Plan) Screen(here string, wrap func(string) []string) (lines []string) {
	for _, paragraph := range p.Paragraphs(here) {
		if prose := paragraph.Prose(); wrap == nil {
			lines = append(lines, prose)
		} else {
			lines = append(lines, wrap(prose)...)
		}
		if paragraph.Command != "" {
			lines = append(lines, "  "+paragraph.Command)
		}
	}
	return lines
}

// programs has the names that are written in lower case even at the start of a sentence.
var programs = []string{"keelson", "kine", "etcd", "etcdctl", "etcdutl", "systemd"}

// Capital returns a sentence with a capital letter. The name of a program or of a file stays as it is, and so does one such as node2.
func Capital(text string) string {
	word, _, _ := strings.Cut(text, " ")
	name := strings.TrimSuffix(strings.TrimRight(word, ",:."), "'s")
	if text == "" || strings.ContainsAny(name, "/._0123456789") || slices.Contains(programs, name) {
		return text
	}
	first, size := utf8.DecodeRuneInString(text)
	return string(unicode.ToUpper(first)) + text[size:]
}

// List returns names as in "a, b and c".
func List(names []string) string {
	if last := len(names) - 1; last > 0 {
		return strings.Join(names[:last], ", ") + " and " + names[last]
	}
	return strings.Join(names, "")
}

// Words are those of a command. A word need not be UTF-8, because it may be a key.
type Words []string

// Keelson returns the words of a command for a server that keelson init or keelson join has set up. dir is their --dir, or "".
func Keelson(dir string, words ...string) Words {
	words = append([]string{"keelson"}, words...)
	if dir != "" {
		words = append(words, "--dir="+dir)
	}
	return words
}

var bareWord = regexp.MustCompile(`^[\w@%+:,./-][\w@%+=:,./-]*$`) // zsh expands a word that begins with =

// String joins the words into one printable line for a shell. Only bash and zsh take a word that is not printable. String returns ""
// if a word has a NUL, which no argument can hold.
func (w Words) String() string {
	words := slices.Clone(w)
	for i, word := range words {
		switch {
		case strings.Contains(word, "\x00"):
			return ""
		case bareWord.MatchString(word):
		case utf8.ValidString(word) && !strings.ContainsFunc(word, func(r rune) bool { return !unicode.IsPrint(r) }):
			words[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		default:
			words[i] = escaped(word)
		}
	}
	return strings.Join(words, " ")
}

func escaped(word string) string {
	var b strings.Builder
	for _, c := range []byte(word) {
		if c > ' ' && c < 0x7f && !strings.ContainsRune(`'\!`, rune(c)) {
			b.WriteByte(c)
		} else {
			fmt.Fprintf(&b, `\%03o`, c)
		}
	}
	return "$'" + b.String() + "'"
}
