package cli

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
)

var write = flag.Bool("write", false, "write docs/reference/commands.md")

// TestCommandsPage checks that the reference is what the table says. "make docs" writes it.
func TestCommandsPage(t *testing.T) {
	const path = "../../docs/reference/commands.md"
	if *write {
		if err := os.WriteFile(path, []byte(reference()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if string(contents(t, path)) != reference() {
		t.Errorf("%s is out of date: run make docs", path)
	}
}

const referenceHead = `# Commands

<!-- "make docs" writes this page from the table in internal/cli. -->

This page has the help of every command. The server's own flags are in [Flags](flags.md), and those of keelson kine are in
[Replace kine](../advanced/kine.md). A *store* is the data of one cluster: its keys, history, leases and users. [Terms](terms.md) explains
Keelson's other terms.

A command exits with 0 on success, 1 on failure, and 2 on wrong usage. Flags may come before or after the arguments. If both a flag and its
environment variable are set, the flag takes precedence.
`

// reference returns the page. Flags that several commands share under one title stand once, at the end.
func reference() string {
	uses := map[string]int{}
	for _, c := range allCommands() {
		for _, s := range c.Sections() {
			uses[flagTable(s)]++
		}
	}
	var page, end strings.Builder
	shared := map[string]string{} // the table of each title at the end
	page.WriteString(referenceHead)
	for _, g := range table() {
		fmt.Fprintf(&page, "\n## %s\n", g.title)
		for _, c := range g.commands {
			page.WriteString(describe(c))
			var links []string
			for i, s := range c.Sections() {
				rows := flagTable(s)
				if i == 0 || uses[rows] == 1 || shared[s.Title] != "" && shared[s.Title] != rows {
					page.WriteString(rows)
					continue
				}
				if shared[s.Title] == "" {
					shared[s.Title] = rows
					fmt.Fprintf(&end, "\n### %s\n%s", s.Title, rows)
				}
				title := strings.ToLower(s.Title)
				links = append(links, fmt.Sprintf("[%s](#%s)", title, strings.ReplaceAll(title, " ", "-")))
			}
			if len(links) > 0 {
				fmt.Fprintf(&page, "\nIt also takes: %s.\n", strings.Join(links, ", "))
			}
		}
	}
	return page.String() + "\n## Shared flags\n" + end.String()
}

func describe(c *command.Command) string {
	text := fmt.Sprintf("\n### keelson %s\n\n%s\n\n```\n%s\n```\n", c.Name, c.Summary, strings.Join(append(usageLines(c), c.Examples[:]...), "\n"))
	for _, p := range paragraphs(c.Details) {
		if strings.HasPrefix(p, " ") {
			text += "\n```\n" + p + "\n```\n"
		} else {
			text += "\n" + strings.Join(display.Wrap(p, helpWidth), "\n") + "\n"
		}
	}
	return text
}

func flagTable(s *command.Section) string {
	text := "\n| " + strings.ToLower(s.Title) + " | meaning | variable |\n|---|---|---|\n"
	for _, row := range s.Rows {
		text += fmt.Sprintf("| `%s` | %s | %s |\n", row.Syntax, row.Text, strings.Join(row.Variables, ", "))
	}
	return text
}
