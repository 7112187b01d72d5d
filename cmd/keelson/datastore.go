package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"strings"

	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/loss"
	"github.com/keelson-io/keelson/server/config"
)

const datastoreUsage = `Usage:

  keelson datastore accept       go on after Postgres has lost acknowledged writes

Each command has a --help of its own.
`

// datastore is called when no valid subcommand follows "keelson datastore".
func (p *program) datastore(_ context.Context, args []string) error {
	switch name := strings.Join(args[:min(1, len(args))], ""); name {
	case "help", "-h", "-help", "--help":
		fmt.Fprint(p.stdout, datastoreUsage)
		return nil
	case "":
		fmt.Fprint(p.stdout, datastoreUsage)
		return errUsage{flag.ErrHelp}
	default:
		return usageError("unknown command 'keelson datastore %s'", name)
	}
}

const datastoreAcceptUsage = `Usage:

  keelson datastore accept --datastore URL [--datastore-name NAME] [flags]

Go on with what the database has, after it has lost acknowledged writes. This ends the condition writes_lost on all servers.
Look first whether the old primary or a backup has those writes.

The new revision is far above every one that clients have seen, and is compacted. So all clients list again. The servers may keep
running. If no server has recorded a loss, the command changes nothing. For a store of a host, use 'keelson store accept'.

`

func (p *program) datastoreAccept(ctx context.Context, args []string) (err error) {
	o, f, asJSON := config.Default(), p.flags(datastoreAcceptUsage), false
	f.server("--datastore URL", "the servers' --datastore", &o.Datastore)
	f.server("--datastore-name NAME", "the schema in the database; "+o.DatastoreName+" if not given", &o.DatastoreName)
	f.server("--datastore-password-file FILE", "a file with the database's password", &o.DatastorePasswordFile)
	f.json("print the result as JSON", &asJSON)
	if err := f.parseAlone(args); err != nil {
		return err
	}
	if o.Datastore == "" {
		return usageError("--datastore is missing")
	}
	if err := o.ValidateDatastore(); err != nil {
		return errUsage{err}
	}
	log, err := datastore.OpenExisting(ctx, o, slog.New(slog.DiscardHandler))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	a, err := loss.Accept(ctx, log, 0)
	switch {
	case err != nil:
		return err
	case asJSON:
		return writeJSON(p.stdout, map[string]any{"changed": a.Revision > 0, "old_revision": a.Kept, "seen_revision": a.Seen, "revision": a.Revision})
	case a.Revision == 0:
		_, err = fmt.Fprintf(p.stdout, "No server has recorded a loss of writes. The store is at revision %d. Nothing was changed.\n", a.Kept)
	default:
		_, err = fmt.Fprintf(p.stdout, "Accepted the loss. The database had revision %d, and clients had seen %d.\n%s\n", a.Kept, a.Seen, raisedLine(a.Revision))
	}
	return err
}

func raisedLine(revision int64) string {
	return fmt.Sprintf("The store is at revision %d, and compacted there. So clients that watched list again.", revision)
}
