package datacmd

import (
	"context"
	"fmt"
	"path"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
)

// BackupAccept is "keelson backup accept".
var BackupAccept = &command.Command{
	Name:    "backup accept",
	Summary: "Accept the loss of writes that only the backup has.",
	Examples: [2]string{
		"keelson backup accept --from /mnt/backups --timeline 2 --dry-run",
		"keelson backup accept --from /mnt/backups --timeline 2",
	},
	Usage: []string{
		"--from BACKUP --timeline ID [flags]",
		"--from BACKUP --snapshot NAME [flags]",
		"--from BACKUP --lost ID [flags]",
		"--from BACKUP --backup-store ID --retire [flags]",
	},
	Details: `A backup can contain writes that the running store lacks, for example after a server was started on an old copy of its
data. Keelson calls them buried writes. 'keelson backup list' shows which timelines (unbroken histories of the store) contain
buried writes. To inspect such a timeline before you decide, serve it with 'keelson at --timeline ID'.

--timeline accepts the loss of a timeline's buried writes. The server clears the condition buried_writes as soon as you ask for
its status, and a restore no longer asks about these writes. Nothing is deleted: the timeline can still be restored until
--backup-keep-for expires it. If a server and its clone both write to the same timeline, the timeline splits into branches. You
need the decryption key only to accept a branch that 'keelson backup list' does not show.

--snapshot does the same for a snapshot in the destination, and for the earlier snapshots of the same history. It clears the
condition buried_snapshot.

--lost accepts that files of the backup are missing, and clears the condition backup_lost.

--retire marks a whole store in the backup as no longer used, and clears the condition several_stores. A restore then uses that
store only if you name it with --backup-store.

When --lost or --retire is needed, 'keelson status -w json' has the full command.`,
	NewRunner: func() command.Runner { return new(backupAcceptCommand) },
}

type backupAcceptCommand struct {
	source   resolve.Source
	snapshot string
	lost     string
	retire   bool
	dryRun   bool
}

func (c *backupAcceptCommand) Define(f *command.Flags) {
	c.source.DefineToRead(f)
	c.source.DefineChoice(f, "accept the loss of this timeline's writes")
	f.Own("--snapshot NAME", "accept the loss of this snapshot's writes. Give its name, path or URL", &c.snapshot)
	f.Own("--lost ID", "accept the loss of backup files. keelson status shows the ID", &c.lost)
	f.Own("--retire", "mark the store that --backup-store names as no longer used", &c.retire)
	c.source.DefineSSE(f)
	f.DryRun("say what would be lost", &c.dryRun)
	f.Output("one object")
}

func (c *backupAcceptCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	place, err := c.source.Open()
	switch {
	case err != nil:
		return err
	case c.retire && p.Flags.Given("lost"), (c.retire || p.Flags.Given("lost")) && (p.Flags.Given("snapshot") || p.Flags.Given("timeline")):
		return command.UsageError("give only one of --timeline, --snapshot, --lost and --retire")
	case c.retire:
		return c.retireStore(ctx, p, place)
	case p.Flags.Given("lost"):
		return c.acceptLost(ctx, p, place)
	case !p.Flags.Given("snapshot"):
		return c.acceptTimeline(ctx, p, place)
	case p.Flags.Given("timeline"):
		return command.UsageError("give --timeline or --snapshot, not both")
	}
	snapshots, err := restore.SnapshotsToAccept(ctx, place, path.Base(strings.TrimSpace(c.snapshot)))
	if err != nil {
		return err
	}
	var names []string
	for _, b := range snapshots {
		names = append(names, b.Name())
	}
	j, count := map[string]any{"changed": !c.dryRun, "snapshots": names}, human.Count(len(names), "snapshot")
	if c.dryRun {
		return p.Result(j, fmt.Sprintf("%s\nThis would accept the loss of %s. Nothing was changed.", strings.Join(names, "\n"), count))
	}
	if err := restore.AcceptSnapshots(ctx, place, snapshots); err != nil {
		return err
	}
	return p.Result(j, "Accepted the loss of "+count+". Each can be restored until it expires.")
}

func (c *backupAcceptCommand) acceptTimeline(ctx context.Context, p *command.Program, place destination.Target) error {
	listed, err := archive.List(ctx, place)
	if err != nil {
		return err
	}
	store, err := listed.Choose(c.source.Store)
	if err != nil {
		return err
	}
	identities, err := c.source.Identities()
	if err != nil {
		return err
	}
	if err := store.FindBranches(ctx, identities); err != nil {
		return err
	}
	t, err := restore.TimelineToAccept(store, c.source.Timeline)
	if err != nil {
		return err
	}
	j, what := map[string]any{"changed": !c.dryRun, "timeline": t.ID.String()}, archive.Describe([]*archive.Timeline{t})
	if c.dryRun {
		return p.Result(j, "This would accept the loss of "+what+". Nothing was changed.")
	}
	if !t.Noted(archive.Accepted) {
		if err := t.PutNote(ctx, place, store.NewNote(t, archive.Accepted)); err != nil {
			return fmt.Errorf("write to the destination: %w", err)
		}
	}
	text := "Accepted the loss of " + what + ". It can be restored until it expires."
	if rest := store.Buried(source.NewestWhole(store)); len(rest) > 0 && t != store.Timelines[0] {
		j["still_buried"] = len(rest)
		text += "\nOther writes are still buried, in " + archive.Describe(rest) + "."
	}
	return p.Result(j, text)
}

func (c *backupAcceptCommand) acceptLost(ctx context.Context, p *command.Program, place destination.Target) error {
	id, err := audit.ParseLossID(c.lost)
	if err != nil {
		return command.UsageError("%v", err)
	}
	accept, err := audit.PrepareAccept(ctx, place, c.source.Store, id)
	if err != nil {
		return err
	}
	j := map[string]any{"changed": !c.dryRun, "lost": id.String()}
	if c.dryRun {
		return p.Result(j, "This would accept the loss "+id.String()+". Nothing was changed.")
	}
	if err := accept(); err != nil {
		return fmt.Errorf("write to the destination: %w", err)
	}
	return p.Result(j, "Accepted the loss "+id.String()+". keelson status shows how far back the backup reaches now.")
}

func (c *backupAcceptCommand) retireStore(ctx context.Context, p *command.Program, place destination.Target) error {
	if c.source.Store == "" || !p.Flags.Given("backup-store") { // --local and the variable name the store that runs
		return command.UsageError("--retire needs --backup-store: keelson backup list shows the IDs")
	}
	listed, err := archive.List(ctx, place)
	if err != nil {
		return err
	}
	store, err := listed.Choose(c.source.Store)
	if err != nil {
		return err
	}
	t := store.Timelines[0]
	j, what := map[string]any{"changed": !c.dryRun, "store": store.ID.String()}, fmt.Sprintf("the store %s, which reaches %s", store.ID, t.Reached)
	if c.dryRun {
		return p.Result(j, "This would retire "+what+". Nothing was changed.")
	}
	if !store.Retired() {
		if err := t.PutNote(ctx, place, store.NewNote(t, archive.Retired)); err != nil {
			return fmt.Errorf("write to the destination: %w", err)
		}
	}
	return p.Result(j, "Retired "+what+". It can still be restored with --backup-store.")
}
