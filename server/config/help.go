package config

import (
	"cmp"
	"flag"
	"fmt"
	"io"
	"runtime"

	"go.etcd.io/etcd/api/v3/version"
)

// UsageLine is the hint that is printed after a command-line error.
const UsageLine = "'keelson --help' lists all options."

// FlagGroup is a heading of the help, and the flags below it.
type FlagGroup struct {
	Title string
	Flags []*flag.Flag
}

// FlagGroups returns the flags that the help shows, with their defaults.
func FlagGroups() (groups []FlagGroup) {
	o := Default()
	f := newFlags(&o)
	for _, g := range f.groups {
		shown := FlagGroup{Title: g.title}
		for _, name := range g.flags {
			shown.Flags = append(shown.Flags, f.Lookup(name))
		}
		groups = append(groups, shown)
	}
	return groups
}

// FlagNames returns the names of those flags, without their dashes.
func FlagNames() (names []string) {
	o := Default()
	for _, g := range newFlags(&o).groups {
		names = append(names, g.flags...)
	}
	return names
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
