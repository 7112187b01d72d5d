package pastcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/resolve"
)

// BackupList is "keelson backup list".
var BackupList = &command.Command{
	Name:    "backup list",
	Summary: "List the snapshots in a destination, and the time spans that its continuous backup can restore.",
	Examples: [2]string{
		"keelson backup list --from /mnt/backups",
		"keelson backup list --from s3://backups/shop -w table",
	},
	Usage: []string{"--from BACKUP [flags]", "--local [flags]"},
	Details: `A continuous backup is listed by timeline. A timeline is one unbroken history of the store: a new one begins after a
restore, for example. Listing needs no decryption key. For the destination of a 'keelson host', the command lists the stores,
including purged stores, and the folder of each.`,
	NewRunner: func() command.Runner { return new(backupListCommand) },
}

type backupListCommand struct{ place resolve.DestinationFlags }

func (c *backupListCommand) Define(f *command.Flags) {
	c.place.TakesHost = true
	c.place.DefineToRead(f)
	f.Output("an object for each timeline, each snapshot and each store of a host", command.FormatTable)
}

// Run lists a host's stores, the continuous backups, and then the snapshots, the oldest first.
func (c *backupListCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	c.place.Server.BackupIdentityFile = ""
	place, err := c.place.Open()
	if err != nil {
		return err
	}
	all, unlisted := place.List(ctx)
	if unlisted != nil && !errors.Is(unlisted, backup.ErrForbidden) {
		return unlisted
	}
	backup.Sort(all)
	hosted, unknown := listHosted(ctx, place) // the credentials of a single store may not reach that folder
	if err := printHosted(p, hosted); err != nil {
		return err
	}
	catalog, err := archive.List(ctx, place)
	switch {
	case errors.Is(err, archive.ErrNewer), err != nil && len(all) == 0:
		return errors.Join(printSnapshots(p, place, all...), err)
	case err != nil: // credentials for scheduled backups may not reach the folder of continuous ones
		fmt.Fprintf(p.Stderr, "warning: continuous backups are not shown: %v\n", err)
		catalog = new(archive.Catalog)
	case unlisted != nil && len(catalog.Stores) == 0:
		return unlisted
	case unlisted != nil:
		fmt.Fprintf(p.Stderr, "warning: snapshots are not shown: %v\n", unlisted)
	case len(all)+len(catalog.Stores) > 0:
	case len(hosted) > 0:
		return nil
	case errors.Is(unknown, archive.ErrNewer):
		return unknown
	case unknown != nil:
		fmt.Fprintf(p.Stderr, "warning: %s has no backups of a single store, and a host's stores are not shown: %v\n", place, unknown)
	default:
		fmt.Fprintf(p.Stderr, "There are no backups in %s.\nIf a host before 0.5 has written there, name one store's folder there: see keelson store show.\n", place)
	}
	fmt.Fprint(p.Stderr, describeStrays(catalog))
	if p.Flags.Format == command.FormatTable {
		return writeBackupTable(p.Stdout, catalog, all)
	}
	out := p.Printer()
	printCatalog(&out, catalog, place.String())
	return errors.Join(out.Err, printSnapshots(p, place, all...))
}

// writeBackupTable writes a row for each span and each snapshot. The size of a timeline stands in its first row.
func writeBackupTable(w io.Writer, catalog *archive.Catalog, snapshots []backup.Backup) error {
	table := display.NewTable(w, "KIND", "STORE", "NAME", "FROM", "TO", "SIZE", "STATE")
	for _, s := range catalog.Stores {
		buried := s.Buried(source.NewestWhole(s))
		for _, t := range slices.Backward(s.Timelines) {
			size, state := display.Bytes(t.Bytes+t.OmittedBytes), "-"
			switch {
			case slices.Contains(buried, t):
				state = "buried"
			case t.Contested:
				state = "contested"
			case t.Broken():
				state = "broken"
			}
			if len(t.Spans) == 0 {
				fmt.Fprintf(table, "timeline\t%s\t%s\t-\t-\t%s\t%s\n", s.ID, t.ID, size, state)
			}
			for _, span := range t.Spans {
				fmt.Fprintf(table, "timeline\t%s\t%s\t%s\t%s\t%s\t%s\n", s.ID, t.ID, span.First, span.Last, size, state)
				size = "-"
			}
		}
	}
	for _, b := range snapshots {
		state := "-"
		if b.Mark == backup.Buried {
			state = "buried"
		}
		fmt.Fprintf(table, "snapshot\t-\t%s\t-\t%s\t%s\t%s\n", b.Name(), source.Point{Revision: b.Revision, Time: b.Time}, display.Bytes(b.Size), state)
	}
	return table.Flush()
}

type backupJSON struct {
	Location string    `json:"location"`
	Cluster  string    `json:"cluster"`
	Time     time.Time `json:"time"`
	Revision int64     `json:"revision"`
	Size     int64     `json:"size"`
	Buried   bool      `json:"buried,omitempty"`
}

func printSnapshots(p *command.Program, target backup.Target, all ...backup.Backup) error {
	if p.WantsJSON() {
		out := p.Printer()
		for _, b := range all {
			out.Print(backupJSON{target.String() + b.Name(), fmt.Sprintf("%x", b.Cluster), b.Time, b.Revision, b.Size, b.Mark == backup.Buried})
		}
		return out.Err
	}
	table := tabwriter.NewWriter(p.Stdout, 0, 0, 2, ' ', 0)
	for _, b := range all {
		when := b.Time.Local().Format(time.DateTime + " MST")
		if b.Mark == backup.Buried {
			when += ", buried"
		}
		if _, err := fmt.Fprintf(table, "%s\trevision %d\t%d bytes\tof %s\n", target.String()+b.Name(), b.Revision, b.Size, when); err != nil {
			return err
		}
	}
	return table.Flush()
}
