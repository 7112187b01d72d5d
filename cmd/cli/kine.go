package cli

import (
	"context"
	"errors"
	"log/slog"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/kine"
	"github.com/keelson-io/keelson/server"
)

// Kine is "keelson kine".
var Kine = &command.Command{
	Name:    "kine",
	Brief:   "run in place of kine",
	Summary: "Run a server with kine's flags, on kine's data.",
	Examples: [2]string{
		"keelson kine --endpoint sqlite:///var/lib/kine/state.db --listen-address 127.0.0.1:2379",
		"keelson kine --endpoint postgres://kine@db/kine --listen-address unix://kine.sock",
	},
	Usage: []string{"[flags]"},
	Details: `Running the binary through a link named kine is the same as running 'keelson kine'. At the first start, Keelson
copies kine's data, and seals kine's table, so that kine can no longer read or write it.

With SQLite, Keelson then keeps the file current. A copy of it is a backup, and kine can start on it after Keelson has stopped
cleanly. KEELSON_KINE_FILE=off empties the file instead.

` + kine.VariablesHelp,
	Foreign: kineLine(""),
}

// KineRelease is "keelson kine release".
var KineRelease = &command.Command{
	Name:    "kine release",
	Summary: "Give the database back to kine, and set Keelson's store aside.",
	Examples: [2]string{
		"keelson kine release --endpoint sqlite:///var/lib/kine/state.db --dry-run",
		"keelson kine release --endpoint postgres://kine@db/kine",
	},
	Usage: []string{"[flags]"},
	Details: `Stop Keelson first. Keelson's data is kept under a new name.

With SQLite, a clean stop opens the file without this command. Use it for a copy of the file, or if a start asks you to choose
between the file and the store. With Postgres, the command writes the current keys into kine's table.`,
	Foreign: kineLine("release"),
}

// KineDrop is "keelson kine drop".
var KineDrop = &command.Command{
	Name:    "kine drop",
	Summary: "Permanently delete the rows in kine's table.",
	Examples: [2]string{
		"keelson kine drop --endpoint sqlite:///var/lib/kine/state.db --dry-run",
		"keelson kine drop --endpoint postgres://kine@db/kine --yes",
	},
	Usage: []string{"--yes [flags]", "--dry-run [flags]"},
	Details: `The command refuses if Keelson's store is damaged. With SQLite, stop Keelson first. Keelson then no longer keeps the
file current, so a copy of it is no backup, and kine cannot start on it.`,
	Foreign: kineLine("drop"),
}

// KineAccept is "keelson kine accept".
var KineAccept = &command.Command{
	Name:    "kine accept",
	Summary: "Keep using Keelson's data, although kine's file or table was replaced or removed.",
	Examples: [2]string{
		"keelson kine accept --endpoint sqlite:///var/lib/kine/state.db --dry-run",
		"keelson kine accept --endpoint postgres://kine@db/kine",
	},
	Usage: []string{"[flags]"},
	Details: `With SQLite, the command moves the file aside, unless it is the store's own. Keelson then writes the file again from its
store. The server may keep running.

With Postgres, restoring or dropping kine's table does not change the keys. Keelson refuses to start, so that you do not assume
that the keys were restored or removed. Run this command to continue with Keelson's current data.`,
	Foreign: kineLine("accept"),
}

// kineLine returns kine's command line for the word after "kine", or for the server if that is "".
func kineLine(word string) *command.ForeignLine {
	return &command.ForeignLine{
		Run: func(ctx context.Context, p *command.Program, args []string) error {
			return runKine(ctx, p, append(strings.Fields(word), args...))
		},
		Sections: func() []*command.Section {
			used, ignored := kine.Flags(word)
			return []*command.Section{command.SectionOf("Flags", used), command.SectionOf("Accepted for compatibility with kine, but ignored", ignored)}
		},
	}
}

func runKine(ctx context.Context, p *command.Program, args []string) error {
	stopFollowing := func() {}
	err := kine.Program{
		Host:    server.Environment{OwnsProcess: true},
		Environ: p.Environ, Stdout: p.Stdout, Stderr: p.Stderr, Version: version(), OwnHelp: true,
		Starting: func(logger *slog.Logger) {
			LogGRPC(logger)
			spareProcessor(p.Environ)
			stopFollowing = machine.FollowMemoryLimit(logger)
		},
	}.Run(ctx, args)
	stopFollowing()
	if errors.As(err, new(kine.UsageError)) {
		return command.AsUsage(err)
	}
	return err
}
