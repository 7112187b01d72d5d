package reclaim

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Result says what a run has done, or what a dry run would do. Scripts read its JSON.
type Result struct {
	// Done is set if there is no problem.
	Done   bool `json:"done"`
	DryRun bool `json:"dry_run"`
	// UpTo is Options.UpTo.
	UpTo int64 `json:"up_to,omitempty"`
	// Compaction is nil if there was none.
	Compaction *Compaction `json:"compaction,omitempty"`
	Databases  []Database  `json:"databases"`
	Disarmed   bool        `json:"disarmed"`
	Notes      []string    `json:"notes,omitempty"`
	Problems   []Problem   `json:"problems"`
}

// Compaction describes the last compaction of a run.
type Compaction struct {
	Revision int64 `json:"revision"`
	// KeptSeconds is the history that it has left to the watchers, at least.
	KeptSeconds int64 `json:"kept_seconds"`
}

// Database is the file of a member, or the database that all servers share.
type Database struct {
	Name        string `json:"name"`
	BytesBefore int64  `json:"bytes_before"`
	Bytes       int64  `json:"bytes"`
	FreedBytes  int64  `json:"freed_bytes"`
	QuotaBytes  int64  `json:"quota_bytes,omitempty"`
}

// Problem is a step that has failed, or a condition that remains.
type Problem struct {
	Condition condition.Name `json:"condition,omitempty"`
	Text      string         `json:"text"`
	// Prefix is set if live keys fill the store. It is quoted if it is not printable.
	Prefix string `json:"prefix,omitempty"`
	// Remedy and Command follow from the plan: see SetPlan.
	Remedy string `json:"remedy"`
	// Command is a line for a shell. It changes nothing.
	Command string      `json:"command,omitempty"`
	Plan    remedy.Plan `json:"plan"`
}

// SetPlan sets the plan, and the released fields.
func (p *Problem) SetPlan(plan remedy.Plan) {
	p.Plan, p.Remedy, p.Command = plan, plan.String(), ""
	for _, s := range slices.Backward(plan.Steps()) {
		if s.Connects && len(s.Words) > 1 && (slices.Contains([]string{"status", "size", "top"}, s.Words[1]) || slices.Contains(s.Words, "--dry-run")) {
			p.Command = s.Words.String()
		}
	}
}

func size(bytes int64) string { return humanize.Bytes(uint64(max(bytes, 0))) }

// String returns the result for a terminal.
func (r *Result) String() string {
	lines := []string{r.compactionText()}
	for _, d := range r.Databases {
		takes := size(d.Bytes)
		if d.QuotaBytes > 0 {
			takes += fmt.Sprintf(" of %s (%d%%)", size(d.QuotaBytes), d.Bytes*100/d.QuotaBytes)
		}
		if r.DryRun {
			lines = append(lines, fmt.Sprintf("Would defragment %s, which takes %s.", d.Name, takes))
		} else {
			lines = append(lines, fmt.Sprintf("Freed %s on %s, which now takes %s.", size(d.FreedBytes), d.Name, takes))
		}
	}
	switch {
	case r.Disarmed && r.DryRun:
		lines = append(lines, "Would disarm the alarm NOSPACE, if enough space is free by then.")
	case r.Disarmed:
		lines = append(lines, "Disarmed the alarm NOSPACE.")
	}
	lines = append(lines, r.Notes...)
	for _, p := range r.Problems {
		lines = append(lines, "", strings.ReplaceAll("NOT DONE: "+p.Text+".", ". ", ".\n  "))
		for _, line := range remedy.Decode(p.Plan.Encode(), p.Remedy, nil).Screen("", nil) { // the result may come from a host of a later release
			lines = append(lines, "  "+line)
		}
	}
	return printable.Escape(strings.Join(lines, "\n"))
}

func (r *Result) compactionText() string {
	verb, usual := "Compacted", units.Roughly(spared[0])
	if r.DryRun {
		verb = "Would compact"
	}
	switch {
	case r.UpTo > 0 && r.Compaction == nil:
		return verb + " nothing."
	case r.UpTo > 0:
		return fmt.Sprintf("%s up to revision %d. A watcher that is further behind must list again.", verb, r.UpTo)
	case r.Compaction == nil:
		return fmt.Sprintf("%s nothing. Watchers keep the last %s.", verb, usual)
	}
	text := fmt.Sprintf("%s up to revision %d.", verb, r.Compaction.Revision)
	kept, left := time.Duration(r.Compaction.KeptSeconds)*time.Second, "none"
	if kept == spared[0] {
		return fmt.Sprintf("%s Watchers keep the last %s.", text, usual)
	} else if kept > 0 {
		left = "only " + units.Roughly(kept)
	}
	return fmt.Sprintf("%s The history of the last %s was too large, so %s is left.\nA watcher that is further behind must list again.", text, usual, left)
}
