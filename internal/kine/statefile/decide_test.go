package statefile

import (
	"fmt"
	"iter"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// These words are in the order of the constants.
var (
	kinds   = strings.Fields("missing empty damaged kines blocked retired dropped kept edited")
	phases  = strings.Fields("unrecorded made claimed keeping off unreadable")
	actions = strings.Fields("Refuse Begin Recover Reset TakeOver Restore CatchUp Raise Rewrite Replace")
)

// parseStamp reads "a7" or "a7/5".
func parseStamp(text string) (s Stamp, settled int64) {
	var id rune
	if n, _ := fmt.Sscanf(text, "%c%d/%d", &id, &s.Serial, &settled); n < 3 {
		settled = s.Serial
	}
	s.ID = uint64(id)
	return s, settled
}

func parseFacts(t *testing.T, words []string) (f Facts) {
	flags := map[string]*bool{
		"note": &f.HasNote, "old-copy": &f.OldCopy, "moved": &f.Moved, "stopped": &f.Record.Stopped,
		"overwritten": &f.Overwritten, "file-ahead": &f.FileAhead, "store-ahead": &f.StoreAhead,
	}
	for _, word := range words {
		switch name, stamp, _ := strings.Cut(word, ":"); {
		case slices.Contains(kinds, name):
			f.File = Kind(slices.Index(kinds, name))
			f.Stamp, _ = parseStamp(stamp)
		case slices.Contains(phases, name):
			f.HasStore = true
			f.Record.Phase = Phase(slices.Index(phases, name))
			f.Record.Stamp, f.Record.Settled = parseStamp(stamp)
		case flags[name] != nil:
			*flags[name] = true
		case name != "none":
			t.Fatalf("unknown word %q", word)
		}
	}
	return f
}

func TestStories(t *testing.T) {
	script, err := os.ReadFile("testdata/stories.txt")
	assert.OK(t, err)
	for line := range strings.Lines(string(script)) {
		if line = strings.TrimSpace(line); line == "" || line[0] == '#' {
			continue
		}
		facts, want, _ := strings.Cut(line, "=> ")
		if got := actions[Decide(parseFacts(t, strings.Fields(facts))).Action]; got != want {
			t.Errorf("%s: got %s", line, got)
		}
	}
}

// allFacts yields every combination beside a store whose record, if it has a stamp, is at a7/5.
func allFacts(t *testing.T) iter.Seq[Facts] {
	return func(yield func(Facts) bool) {
		for store := range strings.FieldsSeq("unrecorded made made:a7 claimed:a0 keeping:a7/5 off:a7 unreadable") {
			for _, kind := range kinds {
				for stamp := range strings.FieldsSeq(": :a4 :a5 :a7 :a8 :b7") {
					for bits := range 128 {
						f := parseFacts(t, []string{store, kind + stamp})
						f.HasNote, f.OldCopy, f.FileAhead, f.StoreAhead = bits&1 != 0, bits&2 != 0, bits&4 != 0, bits&8 != 0
						f.Moved, f.Record.Stopped, f.Overwritten = bits&16 != 0, bits&32 != 0, bits&64 != 0
						if !yield(f) {
							return
						}
					}
				}
			}
		}
	}
}

func TestRules(t *testing.T) {
	for f := range allFacts(t) {
		d := Decide(f)
		overwrites := d.Action == CatchUp || d.Action == Raise || d.Action == Rewrite
		givesWay := !d.Action.Serves() && d.Action != Refuse
		isBehind := f.Stamp.ID != f.Record.Stamp.ID || f.Stamp.Serial < f.Record.Stamp.Serial
		for rule, broken := range map[string]bool{
			"a copy is taken for the current file": overwrites && f.Record.Phase == Keeping && isBehind && f.File != Empty,
			"a store gives way in another place":   givesWay && f.Record.Phase == Keeping && f.Moved && isBehind,
			"the wrong store gives way":            givesWay && f.Record.Phase != Keeping && f.Record.Phase != Made,
			"a store gives way to its own file":    givesWay && f.Record.Phase == Keeping && f.File == Kept && !isBehind,
			"the file's writes are overwritten":    overwrites && (f.File == Kines || f.File == Edited || f.File == Kept && f.FileAhead),
			"a store gives way to no data":         givesWay && slices.Contains([]Kind{Retired, Dropped, Damaged, Empty}, f.File),
			"a restore is ignored":                 d.Action.Serves() && f.Record.Phase == Keeping && f.Overwritten && (f.File == Damaged || f.File == Kept && f.StoreAhead),
			"the operator gets no reason":          !overwrites && d.Why == "",
		} {
			if broken {
				t.Fatalf("%s: %+v gives %s", rule, f, actions[d.Action])
			}
		}
	}
}
