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

func flagsText() string {
	o := Default()
	f := newFlags(&o)
	text := &strings.Builder{}
	text.WriteString(`# Flags and variables

Every flag of ` + "`keelson`" + ` is here, with its environment variable and its default. The page is generated from the code.

- Flags are etcd's, unless the heading says that they are Keelson's own. The ` + "`" + `--experimental-…` + "`" + ` names of older releases of etcd work too.
- Do not set one of etcd's flags and its variable at the same time. The server does not start then, as in etcd.
- Unknown variables that begin with ` + "`" + `ETCD_` + "`" + ` or ` + "`" + `KEELSON_` + "`" + ` cause a warning, unless Kubernetes sets them for a Service. So does a value that ends in a carriage return.
- Keelson's own flags also have older variables, such as ` + "`" + `ETCD_BACKUP_DIR` + "`" + `. If both are set, ` + "`" + `KEELSON_BACKUP_DIR` + "`" + ` counts.
- The server ignores a wrong value in an older variable, and warns. In two cases it refuses to start: backups are scheduled, or the variable is ` + "`" + `ETCD_DATASTORE` + "`" + `.
- In the file of ` + "`" + `--config-file` + "`" + ` the keys are the flags' names without the dashes in front. etcd's sections, such as ` + "`client-transport-security`" + `, work too. If both have an option, they must agree.
- An unknown key in the file causes a warning. The server does not start if a key about security is misspelt, misplaced, or repeated with another value.
- All flags and variables beside the file are ignored, and the log names them. The server does not start if one of them restricts who may connect, as ` + "`--client-cert-auth`" + ` does, and the file lacks that option.
- A duration has a unit: ` + "`90s`, `12h`, `7d`, `2w`" + `. In the file, Keelson's own options refuse a bare number below one second, other than 0.
- A size may have a unit. ` + "`512MB`" + ` counts in powers of 1000, and ` + "`8GiB`" + ` in powers of 1024.
- ` + "`keelson completion bash`" + ` prints a script that completes commands and flags. zsh and fish work too.
- When the server starts, it logs the values of all flags in the line *starting an etcd server*, without passwords.
`)
	for _, g := range f.groups {
		fmt.Fprintf(text, "\n## %s\n\n| flag | variable | default | meaning |\n|---|---|---|---|\n", g.title)
		for _, name := range g.flags {
			fl := f.Lookup(name)
			variable := f.variables(name)[0]
			if name == "version" {
				variable = "" // ETCD_VERSION is ignored with a warning, as in etcd
			}
			fmt.Fprintf(text, "| `--%s` | %s | %s | %s |\n", name, cell(variable), cell(fl.DefValue), escape(fl.Usage))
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
