package config

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

var writePage = flag.Bool("write", false, "regenerate docs/flags.md")

const flagsPage = "../../docs/flags.md"

// TestFlagsPage compares docs/flags.md with the code. "make docs" regenerates the page.
func TestFlagsPage(t *testing.T) {
	want := flagsText()
	if *writePage {
		if err := os.WriteFile(flagsPage, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(flagsPage)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != want {
		t.Error("docs/flags.md is out of date: run make docs")
	}
}

// flagsIntroduction begins the page. An apostrophe stands for a backtick, which a raw string cannot contain.
const flagsIntroduction = `# Flags and variables

Every flag of 'keelson' is here. The page is generated from the code. [install.md](install.md#set-options) has the rules for units,
variables and the configuration file.

Each flag but '--version' has a variable: '--data-dir' is 'ETCD_DATA_DIR'. The flags that etcd lacks have the prefix 'KEELSON_':
'--backup-dir' is 'KEELSON_BACKUP_DIR'. The '--experimental-…' names of earlier releases of etcd work too.
`

func flagsText() string {
	o := Default()
	f := newFlags(&o)
	text := &strings.Builder{}
	text.WriteString(strings.ReplaceAll(flagsIntroduction, "'", "`"))
	for _, g := range f.groups {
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
