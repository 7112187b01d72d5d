package config

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

var writePage = flag.Bool("write", false, "regenerate docs/reference/flags.md")

// TestFlagsPage compares the page of the flags with the code. "make docs" regenerates it.
func TestFlagsPage(t *testing.T) {
	const path, begin = "../../docs/reference/flags.md", "<!-- \"make docs\" writes the rest of this page. -->\n"
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	head, _, _ := strings.Cut(string(page), begin)
	want := head + begin + flagsText(func(g group) bool { return g.own }) + flagsText(func(g group) bool { return !g.own })
	if *writePage {
		if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if string(page) != want {
		t.Errorf("%s is out of date: run make docs", path)
	}
}

func flagsText(shown func(group) bool) string {
	o := Default()
	f := newFlags(&o)
	text := &strings.Builder{}
	for _, g := range f.groups {
		if !shown(g) {
			continue
		}
		fmt.Fprintf(text, "\n## %s\n\n", g.title)
		if g.unused {
			effect := "The server warns if you set one of these."
			if slices.Contains(g.flags, "discovery") { // see ErrDiscovery
				effect = "The server does not start if you set one of these. Use `--discovery-endpoints` or `--initial-cluster`."
			}
			text.WriteString(effect + "\n\n")
			for _, name := range g.flags {
				fmt.Fprintf(text, "- `--%s`\n", name)
			}
			continue
		}
		text.WriteString("| flag | default | meaning |\n|---|---|---|\n")
		for _, name := range g.flags {
			fl := f.Lookup(name)
			fmt.Fprintf(text, "| `--%s` | %s | %s |\n", name, cell(fl.DefValue), escape(fl.Usage))
		}
	}
	return text.String()
}

func cell(value string) string {
	if value == "" {
		return ""
	}
	return "`" + value + "`"
}

// escape escapes s for a Markdown table. A bar would end the cell, and < would start a tag.
func escape(s string) string {
	return strings.NewReplacer("|", `\|`, "<", "&lt;").Replace(s)
}

// TestFlagsShown checks that the page lists every flag that has a usage text.
func TestFlagsShown(t *testing.T) {
	o := Default()
	f := newFlags(&o)
	var shown []string
	for _, g := range f.groups {
		shown = append(shown, g.flags...)
	}
	f.VisitAll(func(fl *flag.Flag) {
		if fl.Usage != "" && !slices.Contains(shown, fl.Name) {
			t.Errorf("--%s is missing", fl.Name)
		}
	})
}
