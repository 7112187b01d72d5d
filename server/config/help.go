package config

import (
	"cmp"
	"flag"
	"fmt"
	"io"
	"runtime"
	"strings"

	"go.etcd.io/etcd/api/v3/version"
)

const helpWidth = 100

// UsageLine is the hint that is printed after a command-line error.
const UsageLine = "'keelson --help' lists all options."

// Help writes the flags by group, each with its default.
func Help(w io.Writer) error {
	o := Default()
	f := newFlags(&o)
	text := &strings.Builder{}
	fmt.Fprint(text, `Usage:

  keelson [flags]

etcd's flags keep their meaning. Each flag has an environment variable: --data-dir is
KEELSON_DATA_DIR. The flags that etcd has also keep its variables, such as ETCD_DATA_DIR.
The --experimental-* names of older etcd releases work too.
`)
	for _, g := range f.groups {
		fmt.Fprintf(text, "\n%s:\n", g.title)
		for _, name := range g.flags {
			fl := f.Lookup(name)
			head := "  --" + name
			if len(head)+len(defaultOf(fl)) > helpWidth {
				head += "\n   "
			}
			fmt.Fprintln(text, head+defaultOf(fl))
			wrap(text, fl.Usage)
		}
	}
	_, err := io.WriteString(w, text.String())
	return err
}

// FlagNames returns the names of the flags that Help shows, without their dashes.
func FlagNames() (names []string) {
	o := Default()
	for _, g := range newFlags(&o).groups {
		names = append(names, g.flags...)
	}
	return names
}

func defaultOf(fl *flag.Flag) string {
	if b, ok := fl.Value.(interface{ IsBoolFlag() bool }); ok && b.IsBoolFlag() {
		return "=" + fl.DefValue
	}
	return " '" + fl.DefValue + "'"
}

// wrap writes text in indented lines.
func wrap(w *strings.Builder, text string) {
	const indent = "      "
	line := indent
	for word := range strings.FieldsSeq(text) {
		if len(line)+len(word) > helpWidth && line != indent {
			fmt.Fprintln(w, strings.TrimRight(line, " "))
			line = indent
		}
		line += word + " "
	}
	fmt.Fprintln(w, strings.TrimRight(line, " "))
}

// Build describes how the binary was built.
type Build struct {
	// Version is Keelson's version.
	Version string
	// Commit is the Git commit that the binary was built from, if known.
	Commit string
}

// EtcdVersion returns the etcd version whose behaviour and API this server implements.
func EtcdVersion() string { return version.Version }

// Version writes the lines of "etcd --version", which scripts parse, and then a line with Keelson's version.
func Version(w io.Writer, b Build) error {
	_, err := fmt.Fprintf(w, "etcd Version: %s\nGit SHA: %s\nGo Version: %s\nGo OS/Arch: %s/%s\nKeelson Version: %s\n",
		EtcdVersion(), cmp.Or(b.Commit, "unknown"), runtime.Version(), runtime.GOOS, runtime.GOARCH, b.Version)
	return err
}
