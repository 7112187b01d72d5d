package pastcmd

import (
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/display"
)

// This file prints the continuous backups for "keelson backup list".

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
			out.Print(nil, fmt.Sprintf("Continuous backup of store %s in %s", s.ID, printable.Name(place)))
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
	lines := []string{fmt.Sprintf("  timeline %s %s: %s, %s", t.ID, why, units.Count(t.Objects+t.Omitted, "object"), display.Bytes(t.Bytes+t.OmittedBytes))}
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
	return fmt.Sprintf("warning: %s not part of a backup, such as %s\n", units.Agree(len(c.Strays), "file is", "files are"), printable.Name(c.Strays[0]))
}
