package datacmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/host/catalog"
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
	if unlisted != nil && !errors.Is(unlisted, destination.ErrForbidden) {
		return unlisted
	}
	destination.SortSnapshots(all)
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
func writeBackupTable(w io.Writer, catalog *archive.Catalog, snapshots []destination.Snapshot) error {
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
		if b.Mark == destination.Buried {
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

func printSnapshots(p *command.Program, target destination.Target, all ...destination.Snapshot) error {
	if p.WantsJSON() {
		out := p.Printer()
		for _, b := range all {
			out.Print(backupJSON{target.String() + b.Name(), fmt.Sprintf("%x", b.Cluster), b.Time, b.Revision, b.Size, b.Mark == destination.Buried})
		}
		return out.Err
	}
	table := tabwriter.NewWriter(p.Stdout, 0, 0, 2, ' ', 0)
	for _, b := range all {
		when := b.Time.Local().Format(time.DateTime + " MST")
		if b.Mark == destination.Buried {
			when += ", buried"
		}
		if _, err := fmt.Fprintf(table, "%s\trevision %d\t%d bytes\tof %s\n", target.String()+b.Name(), b.Revision, b.Size, when); err != nil {
			return err
		}
	}
	return table.Flush()
}

// The code below prints the continuous backups for "keelson backup list".

var reasons = map[archive.Reason]string{
	archive.First:    "began as the first backup",
	archive.Restored: "began after a restore",
	archive.Diverged: "began because the store's history had diverged from the backup",
	archive.Gap:      "began after a gap",
	archive.Rival:    "began because another server wrote another history",
	archive.Forked:   "branched off, because a clone wrote into the same timeline",
	"":               "lacks the record of why it began",
}

type pointJSON struct {
	Revision int64     `json:"revision"`
	Time     time.Time `json:"time"`
}

func newPointJSON(p archive.Point) pointJSON { return pointJSON{p.Revision, p.Time.UTC()} }

type spanJSON struct {
	First pointJSON `json:"first"`
	Last  pointJSON `json:"last"`
}

// timelineJSON is a line of "keelson backup list --json". A scheduled backup has no field "timeline".
type timelineJSON struct {
	Store     string     `json:"store"`
	Timeline  string     `json:"timeline"`
	Newest    bool       `json:"newest"`
	Reason    string     `json:"reason"`
	Contested bool       `json:"contested"`
	Broken    bool       `json:"broken"`
	Buried    bool       `json:"buried"`
	Spans     []spanJSON `json:"spans"`
	Objects   int        `json:"objects"`
	Size      int64      `json:"size"`
}

// printCatalog prints the timelines of each store, the oldest first.
func printCatalog(out *display.Printer, c *archive.Catalog, place string) {
	for _, s := range c.Stores {
		if !out.JSON {
			out.Print(nil, fmt.Sprintf("Continuous backup of store %s in %s", s.ID, human.PrintableName(place)))
		}
		var before *archive.Span
		buried := s.Buried(source.NewestWhole(s))
		for i, t := range slices.Backward(s.Timelines) {
			line := timelineJSON{
				Store: s.ID.String(), Timeline: t.ID.String(), Newest: i == 0, Reason: string(t.Reason), Contested: t.Contested,
				Broken: t.Broken(), Buried: slices.Contains(buried, t), Spans: []spanJSON{}, Objects: t.Objects + t.Omitted, Size: t.Bytes + t.OmittedBytes,
			}
			for _, span := range t.Spans {
				line.Spans = append(line.Spans, spanJSON{newPointJSON(span.First), newPointJSON(span.Last)})
			}
			out.Print(line, describeTimeline(t, before)...)
			if t.Head() != nil {
				before = t.Head()
			}
		}
		if source.Contested(s) && !out.JSON {
			out.Print(nil, "  Two servers wrote different histories, so no moment is the newest. A restore needs --timeline.")
		}
		for _, t := range buried {
			if !out.JSON {
				out.Print(nil, fmt.Sprintf("  Timeline %s has writes that the newest one lacks. Restore it with --timeline, or accept their loss with keelson backup accept.", t.ID))
			}
		}
	}
}

// describeTimeline returns the lines of a timeline. The last argument is the last span of the older timelines, or nil.
func describeTimeline(t *archive.Timeline, before *archive.Span) []string {
	why, ok := reasons[t.Reason]
	if !ok {
		why = "began for the reason " + string(t.Reason)
	}
	lines := []string{fmt.Sprintf("  timeline %s %s: %s, %s", t.ID, why, human.Count(t.Objects+t.Omitted, "object"), display.Bytes(t.Bytes+t.OmittedBytes))}
	if t.Reason != archive.Gap {
		before = nil
	}
	for i, s := range t.Spans {
		if before != nil {
			lines = append(lines, fmt.Sprintf("    gap:  after %s, before %s", before.Last, s.First))
		}
		lines = append(lines, fmt.Sprintf("    span: %s to %s", s.First, s.Last))
		before = &t.Spans[i]
	}
	switch {
	case t.Broken():
		lines = append(lines, fmt.Sprintf("    gap:  the timeline reaches %s, but objects before that are missing", t.Reached))
	case len(t.Spans) == 0:
		lines = append(lines, "    no span: its first base is not complete")
	}
	return lines
}

// describeStrays returns a warning about the files among the objects that are not Keelson's, or "".
func describeStrays(c *archive.Catalog) string {
	if len(c.Strays) == 0 {
		return ""
	}
	return fmt.Sprintf("warning: %s not part of a backup, such as %s\n", human.Agree(len(c.Strays), "file is", "files are"), human.PrintableName(c.Strays[0]))
}

// The code below prints the stores in a host's destination for "keelson backup list".

// hostedJSON is a line of "keelson backup list --json". Only a host's store has the field "folder".
type hostedJSON struct {
	Name   string `json:"name"`
	State  string `json:"state"`
	Folder string `json:"folder"`
	From   string `json:"from"`
}

// listHosted returns the stores by name. Of those with one name, the oldest comes first.
func listHosted(ctx context.Context, place destination.Target) (stores []hostedJSON, _ error) {
	histories, err := (&catalog.Backup{Place: place}).List(ctx)
	for _, name := range slices.Sorted(maps.Keys(histories)) {
		for id, present := range histories[name].Stores {
			state := "purged"
			if present {
				state = "present"
			}
			stores = append(stores, hostedJSON{name, state, id, place.String() + id})
		}
	}
	return stores, err
}

func printHosted(p *command.Program, stores []hostedJSON) error {
	if len(stores) == 0 {
		return nil
	}
	if p.WantsJSON() {
		out := p.Printer()
		for _, s := range stores {
			out.Print(s)
		}
		return out.Err
	}
	fmt.Fprintln(p.Stderr, "This is a host's destination. To see what can be restored of a store, give its location as --from.")
	table := display.NewTable(p.Stdout, "STORE", "STATE", "FOLDER", "LOCATION")
	for _, s := range stores {
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\n", s.Name, s.State, s.Folder, human.PrintableName(s.From))
	}
	return table.Flush()
}
