package servecmd

import (
	"context"
	"runtime"
	"runtime/debug"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/server/config"
)

// Version is "keelson version".
var Version = &command.Command{
	Name:    "version",
	Brief:   "print the versions",
	Summary: "Print the version of Keelson, and the etcd version that it is compatible with.",
	Examples: [2]string{
		"keelson version",
		"keelson version -w json",
	},
	Usage:     []string{"[flags]"},
	MaxArgs:   command.AnyNumber,
	NewRunner: func() command.Runner { return new(versionCommand) },
}

type versionCommand struct{}

func (versionCommand) Define(f *command.Flags) { f.Output("one object") }

func (versionCommand) Run(_ context.Context, p *command.Program, _ []string) error {
	if !p.WantsJSON() {
		return config.Version(p.Stdout, build())
	}
	return display.WriteJSON(p.Stdout, map[string]string{
		"keelson": version(), "etcd": config.EtcdVersion(), "commit": commit(), "go": runtime.Version(), "os": runtime.GOOS, "arch": runtime.GOARCH,
	})
}

func build() config.Build { return config.Build{Version: version(), Commit: commit()} }

// version returns Keelson's version, and marks a build with uncommitted changes as the Go tool does.
func version() string {
	if buildSetting("vcs.modified") == "true" {
		return release.Version() + "+dirty"
	}
	return release.Version()
}

// commit returns the commit that the binary was built from, if the Go tool recorded it.
func commit() string { return buildSetting("vcs.revision") }

func buildSetting(key string) string {
	info, _ := debug.ReadBuildInfo()
	if info == nil {
		return ""
	}
	for _, s := range info.Settings {
		if s.Key == key {
			return s.Value
		}
	}
	return ""
}
