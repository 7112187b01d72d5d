package pastcmd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/server/config"
)

// This file has what "keelson restore" and "keelson snapshot restore" share.

func targetOf(o *config.Options) restore.Target {
	return restore.Target{Flags: o, Logger: slog.New(slog.DiscardHandler)}
}

// restoreTo restores, and shows the progress on a terminal.
func restoreTo(ctx context.Context, p *command.Program, o *config.Options, request restore.Request) (restore.Result, error) {
	if bar := p.Progress(); bar.Terminal() {
		request.Progress = bar.Meter(display.Rows)
		defer bar.Clear()
	}
	result, err := targetOf(o).Restore(ctx, request)
	if err != nil && ctx.Err() != nil && !errors.Is(err, restore.ErrUnsynced) {
		err = errors.New("interrupted: nothing was restored")
	}
	return result, err
}

type restoredJSON struct {
	Changed        bool       `json:"changed"`
	Source         string     `json:"source"`
	Store          string     `json:"store,omitempty"`
	Timeline       string     `json:"timeline,omitempty"`
	SourceRevision int64      `json:"source_revision"`
	SourceTime     *time.Time `json:"source_time"`
	Revision       int64      `json:"revision"`
	Keys           int64      `json:"keys"`
	Leases         int64      `json:"leases"`
	// Obstacle says in a dry run why the destination would be refused.
	Obstacle string `json:"obstacle,omitempty"`
}

func restoredAsJSON(from *source.Source, r restore.Result) restoredJSON {
	j := restoredJSON{
		Changed: true, Source: from.Name, Timeline: r.Timeline, SourceRevision: r.At.Revision, SourceTime: display.TimeOrNull(r.At.Time),
		Revision: r.Revision, Keys: r.Keys, Leases: r.Leases,
	}
	if r.Store != 0 {
		j.Store = r.Store.String()
	}
	return j
}

func describeDestination(o *config.Options) string {
	if o.Datastore != "" {
		return fmt.Sprintf("the log %s in the database", o.DatastoreName)
	}
	return o.DataDir
}

// nextSteps says how to start the restored server.
func nextSteps(o *config.Options) string {
	if strings.HasSuffix(filepath.Clean(o.DataDir), datadir.KineSuffix) { // a plain server would not keep kine's file current
		return "\nThen start keelson kine, or the program that embeds it, with its usual flags.\n"
	}
	return fmt.Sprintf("%s\nThen start the server with its usual flags. These flags match the restore:\n  %s\n", peersNote(o), strings.Join(serverCommand(o), " \\\n    "))
}

// peersNote says what to do with the other servers of --peers.
func peersNote(o *config.Options) string {
	if o.Peers == "" {
		return ""
	}
	return "\nRestore no other peer. Stop them, and move their data directories away: they join this member when they start.\n"
}

// serverCommand returns the command line that starts a server on the restored data.
func serverCommand(o *config.Options) []string {
	d := config.Default()
	flags := []string{"keelson"}
	add := func(name, value, usual string) {
		if value != usual {
			flags = append(flags, "--"+name+"="+value)
		}
	}
	add("name", o.Name, d.Name)
	if o.Datastore != "" {
		flags = append(flags, "--datastore=URL")
		add("datastore-name", o.DatastoreName, d.DatastoreName)
		add("datastore-password-file", o.DatastorePasswordFile, "")
		return flags
	}
	add("data-dir", o.DataDir, "")
	add("wal-dir", o.WALDir, "")
	if o.Peers != "" {
		peers, _ := selfmanage.ParsePeers(o.Peers) // CompletePeers has checked the list
		return append(flags, "--peers="+peers.String())
	}
	add("initial-cluster", o.InitialCluster, d.InitialCluster)
	add("initial-cluster-token", o.InitialClusterToken, d.InitialClusterToken)
	add("initial-advertise-peer-urls", o.AdvertisePeerURLs.String(), d.AdvertisePeerURLs.String())
	return flags
}
