package datacmd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
)

// Datastore is "keelson datastore".
var Datastore = &command.Command{
	Name:    "datastore",
	Brief:   "accept a loss in Postgres",
	Summary: "Resume service after Postgres has lost writes.",
	Examples: [2]string{
		"keelson datastore accept --datastore postgres://keelson@db/keelson --dry-run",
		"keelson datastore accept --datastore postgres://keelson@db/keelson --datastore-name shop",
	},
}

// DatastoreAccept is "keelson datastore accept".
var DatastoreAccept = &command.Command{
	Name:    "datastore accept",
	Summary: "Accept that Postgres has lost acknowledged writes, and continue with the data that it has.",
	Examples: [2]string{
		"keelson datastore accept --datastore postgres://keelson@db/keelson --dry-run",
		"keelson datastore accept --datastore postgres://keelson@db/keelson --datastore-name shop",
	},
	Usage: []string{"--datastore URL [--datastore-name NAME] [flags]", "--local [flags]"},
	Details: `The command clears the condition writes_lost on all servers. First check whether the old primary or a backup still has
the lost writes.

The command raises the revision far above every revision that clients have seen, and compacts up to the new revision, so that all
clients relist. The servers may keep running. If no server has recorded a loss, the command changes nothing. For a store of a
host, use 'keelson store accept'.`,
	NewRunner: func() command.Runner { return new(datastoreAcceptCommand) },
}

type datastoreAcceptCommand struct {
	opts   config.Options
	dryRun bool
}

func (c *datastoreAcceptCommand) Define(f *command.Flags) {
	c.opts = config.Default()
	o := &c.opts
	f.Server("--datastore URL", "the servers' --datastore", &o.Datastore)
	f.Server("--datastore-name NAME", "the schema in the database; "+o.DatastoreName+" if not given", &o.DatastoreName)
	f.Server("--datastore-password-file FILE", "a file with the database's password", &o.DatastorePasswordFile)
	resolve.DefineLocal(f)
	f.DryRun("say which revisions would be lost", &c.dryRun)
	f.Output("one object")
}

func (c *datastoreAcceptCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if err := resolve.For(p.Flags).Database(&c.opts); err != nil {
		return err
	}
	o := c.opts
	if o.Datastore == "" {
		return command.UsageError("--datastore is missing")
	}
	if err := o.ValidateDatastore(); err != nil {
		return command.AsUsage(err)
	}
	settle := c.accept
	if c.dryRun {
		settle = c.preview
	}
	a, err := settle(ctx)
	if err != nil {
		return err
	}
	text := fmt.Sprintf("Accepted the loss. The database had revision %d, and clients had seen %d.\n%s", a.Kept, a.Seen, display.RaisedLine(a.Revision))
	switch {
	case a.Revision == 0:
		text = fmt.Sprintf("No server has recorded a loss of writes. The store is at revision %d. Nothing was changed.", a.Kept)
	case a.Standby && c.dryRun:
		text = fmt.Sprintf("The database is a standby's copy, and has gone back from revision %d to %d.\n"+
			"This would accept that, and keep the revision. Nothing was changed.", a.Seen, a.Kept)
	case a.Standby:
		text = fmt.Sprintf("Accepted the loss. The store is a standby, so it keeps revision %d.\n"+
			"Run 'keelson status' to see whether it follows its source again.", a.Kept)
	case c.dryRun:
		text = fmt.Sprintf("The database has revision %d, and clients have seen %d.\n"+
			"This would accept the loss of those writes, and raise the revision to %d. Nothing was changed.", a.Kept, a.Seen, a.Revision)
	}
	return p.Result(map[string]any{"changed": a.Revision > 0 && !c.dryRun, "old_revision": a.Kept, "seen_revision": a.Seen, "revision": a.Revision}, text)
}

func (c *datastoreAcceptCommand) accept(ctx context.Context) (loss.Accepted, error) {
	log, err := datastore.OpenExisting(ctx, c.opts, slog.New(slog.DiscardHandler))
	if err != nil {
		return loss.Accepted{}, err
	}
	a, err := loss.Accept(ctx, log, 0, c.opts.Machine.Now())
	return a, errors.Join(err, log.Close())
}

// preview opens the log only for reading, because a writer would convert an older schema.
func (c *datastoreAcceptCommand) preview(ctx context.Context) (loss.Accepted, error) {
	log, err := datastore.Open(ctx, c.opts, slog.New(slog.DiscardHandler), true)
	if err != nil {
		return loss.Accepted{}, err
	}
	a, err := loss.Preview(ctx, log, c.opts.Machine.Now())
	return a, errors.Join(err, log.Close())
}
