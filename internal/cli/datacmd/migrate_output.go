package datacmd

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/migrate"
)

// migrateOutput prints the plan and the result of a migration.
type migrateOutput struct {
	display.Printer
	from, to migrate.Place
}

// newMigrateOutput makes the migration of o report to the output.
func newMigrateOutput(to display.Printer, o *migrate.Options) *migrateOutput {
	out := &migrateOutput{Printer: to, from: o.From, to: o.To}
	o.Plan, o.Lost, o.Progress = out.plan, out.lost, out.Bar.Meter(display.Count)
	o.Logger = slog.New(slog.DiscardHandler)
	return out
}

func (o *migrateOutput) plan(p migrate.Plan) {
	s := p.Source
	lines := []string{
		fmt.Sprintf("from  %v: revision %d, %s, %s, %s (%s), %s, %s, %s",
			o.from, s.Revision, display.CompactedAt(s.Compact), units.Count(s.Keys, "key"), units.Count(s.Rows, "change"), units.Count(s.Bytes, "byte"),
			units.Count(s.Leases, "lease"), units.Count(s.Users, "user"), units.Count(s.Roles, "role")),
		fmt.Sprintf("to    %v", o.to),
	}
	for _, part := range []struct {
		name  string
		texts []string
	}{{"kept", p.Kept}, {"LOST", p.Lost}, {"note", p.Notes}} {
		for _, text := range part.texts {
			lines = append(lines, part.name+"  "+text)
		}
	}
	o.Print(map[string]migrate.Plan{"plan": p}, lines...)
}

// lost prints a warning about data loss that was discovered after the plan was printed.
func (o *migrateOutput) lost(text string) {
	o.Print(map[string]string{"lost": text}, "LOST  "+text)
}

func (o *migrateOutput) proof(p migrate.Proof, took time.Duration) {
	verdict := "equal"
	if p.Source != p.Target {
		verdict = "DIFFERENT"
	}
	line := func(name string, d migrate.Digest) string {
		revision := ""
		if d.Revision > 0 {
			revision = fmt.Sprintf("revision %d, ", d.Revision)
		}
		return fmt.Sprintf("%s  %s%s, %s, sha256 %s", name, revision, units.Count(d.Rows, "row"), units.Count(d.Keys, "key"), d.Hash)
	}
	hashkv := ""
	if p.HashKV != 0 {
		hashkv = fmt.Sprintf(", hashkv %d", p.HashKV)
	}
	others := ""
	if p.Others > 0 {
		others = "; the target has " + units.Count(p.Others, "other key")
	}
	o.Print(map[string]migrate.Proof{"proof": p},
		line("source", p.Source), line("target", p.Target)+hashkv, fmt.Sprintf("%s: %s%s (%v)", verdict, p.Of, others, took.Round(time.Millisecond)))
}

// comparison prints the result of --check, with a line for each key that does not match.
func (o *migrateOutput) comparison(found *migrate.Comparison) {
	lines := []string{
		fmt.Sprintf("source   %v: revision %d, %s", o.from, found.Revision, units.Count(found.Keys, "key")),
		fmt.Sprintf("store    %v: revision %d, %s", o.to, found.Current, display.CompactedAt(found.Compact)),
	}
	for _, text := range found.Notes {
		lines = append(lines, "note     "+text)
	}
	if found.Renewed {
		lines = append(lines, "note     the store's revisions differ from the source's, so only values are compared")
	}
	for _, part := range []struct {
		name string
		keys []string
	}{{"MISSING", found.Missing}, {"DIFFERS", found.Different}, {"EXTRA", found.Extra}, {"HIDDEN ", found.Hidden}, {"unknown", found.Unknown}} {
		for _, key := range part.keys {
			lines = append(lines, fmt.Sprintf("%s  %q", part.name, key))
		}
	}
	summary := fmt.Sprintf("%s equal; %s changed since the migration", units.Agree(found.Equal, "key is", "keys are"), units.Agree(found.Changed, "has", "have"))
	if found.Changed > 0 {
		summary += ", and cannot be compared"
	}
	lines = append(lines, summary)
	if n := len(found.Hidden); n > 0 {
		lines = append(lines, units.Agree(n, "key is", "keys are")+" hidden by an index of the source and missing in the store: a migration by an older Keelson missed such keys")
	}
	if n := len(found.Unknown); n > 0 {
		lines = append(lines, units.Agree(n, "key is", "keys are")+" unknown: the store lacks the key or its value, and its history no longer shows whether it arrived")
	}
	if n := found.Restored; n > 0 {
		lines = append(lines, units.Agree(n, "key was", "keys were")+" created later with the same value")
	}
	if found.Equal+found.Changed+found.Restored == found.Keys && len(found.Extra) == 0 {
		lines = append(lines, "complete: every key of the source arrived in the store, or was created there later")
	}
	o.Print(map[string]*migrate.Comparison{"check": found}, lines...)
}
