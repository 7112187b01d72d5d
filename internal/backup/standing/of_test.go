package standing

import (
	"slices"
	"testing"

	"github.com/keelson-io/keelson/internal/lineage"
)

const raise = lineage.RestoreDistance

// wrote returns the lineage after a new generation, in which clients took the store from one revision to another.
func wrote(l *lineage.Lineage, id uint64, from, to int64) *lineage.Lineage {
	return l.Begin(id, from).At(lineage.Tally{Revision: to})
}

// The disk was copied at revision 10. The original went on to 20 and 30. The store runs on the copy, and has reached 50.
var (
	copied    = wrote(new(lineage.Lineage), 1, 1, 10)
	lost      = wrote(copied, 2, 10, 20)
	further   = wrote(lost, 3, 20, 30)
	earlier   = wrote(copied, 4, 10, 40)
	present   = wrote(earlier, 5, 40, 50)
	unrelated = wrote(new(lineage.Lineage), 9, 1, 90)
	drill     = present.Restore(raise + 50)
)

func snapshot(cluster uint64, l *lineage.Lineage, revision int64) Copy {
	return Copy{Cluster: cluster, Revision: revision, Point: l.Point()}
}

func timeline(number int64, origin Origin, l *lineage.Lineage, began, reached int64) Copy {
	t := &Timeline{Lineage: l, Number: number, Rank: number, Origin: origin, Began: began, Reached: reached, Spans: []Span{{began, reached}}}
	return Copy{Revision: reached, Point: l.Point(), Timeline: t}
}

func accepted(c Copy) Copy   { c.Accepted = true; return c }
func missing(c Copy) Copy    { c.Seen = Missing; return c }
func inStore(c Copy) Copy    { c.Seen = InStore; return c }
func contained(c Copy) Copy  { c.Timeline.Contained = true; return c }
func unfinished(c Copy) Copy { c.Timeline.Spans = nil; return c }
func withHole(c Copy) Copy   { c.Timeline.Spans = []Span{{1, 10}, {80, 90}}; return c }
func ofOther(c Copy) Copy    { c.Timeline.OtherStore = true; return c }

type row struct {
	copy Copy
	want Standing
}

func check(t *testing.T, name string, s Reference, rows []row) {
	t.Helper()
	var copies []Copy
	var want []Standing
	for _, r := range rows {
		copies, want = append(copies, r.copy), append(want, r.want)
	}
	if got := Of(s, copies); !slices.Equal(got, want) {
		t.Errorf("%s: got %v, want %v", name, got, want)
	}
}

func TestSnapshots(t *testing.T) {
	store := Reference{Cluster: 7, Revision: 50, Lineage: present}
	dropped := *present
	dropped.Generations = slices.Delete(slices.Clone(present.Generations), 1, 2)
	clone := func(id uint64, revision int64) Copy {
		return snapshot(8, wrote(drill, id, raise+50, revision), revision)
	}
	for name, c := range map[string]struct {
		store Reference
		rows  []row
	}{
		"its own":                      {store, []row{{snapshot(7, copied, 10), Held}, {missing(snapshot(7, earlier, 40)), Held}, {snapshot(7, present, 99), Held}}},
		"lost":                         {store, []row{{snapshot(7, lost, 20), Buried}, {snapshot(7, unrelated, 5), Buried}}},
		"an accepted copy covers none": {store, []row{{snapshot(7, lost, 20), Buried}, {accepted(snapshot(7, further, 30)), Accepted}}},
		"restored": {
			Reference{Cluster: 7, Revision: raise + 30, Lineage: copied.Restore(raise + 30).Waive(lost.Point())},
			[]row{{snapshot(7, copied, 10), Inherited}, {snapshot(7, lost, 20), Waived}, {snapshot(7, further, 30), Buried}},
		},
		"no lineage":       {store, []row{{snapshot(7, nil, 50), Assumed}, {snapshot(7, nil, 51), Suspect}, {missing(snapshot(7, nil, 20)), Suspect}}},
		"raised since":     {Reference{Revision: raise + 20}, []row{{snapshot(0, nil, 10), Raised}, {missing(snapshot(0, nil, 20)), Suspect}}},
		"a busy store":     {Reference{Revision: raise}, []row{{snapshot(0, nil, raise/3), Assumed}, {snapshot(0, nil, 2*raise/3), Assumed}}},
		"dropped":          {Reference{Revision: 50, Lineage: &dropped}, []row{{snapshot(0, earlier, 40), Forgotten}, {snapshot(0, earlier, 51), Suspect}}},
		"dropped, and had": {Reference{Revision: 50, Lineage: &dropped}, []row{{inStore(snapshot(0, earlier, 40)), Held}}},
		"other clusters":   {store, []row{{snapshot(8, unrelated, 90), Foreign}, {missing(snapshot(8, nil, 90)), Foreign}, {snapshot(8, lost, 20), Buried}}},
		"drills":           {store, []row{{snapshot(8, drill, raise+50), Inherited}, {clone(6, raise+51), Buried}}},
		"accepted clones": {store, []row{
			{accepted(clone(6, raise+51)), Accepted}, {clone(6, raise+60), Accepted}, {snapshot(8, lost, 20), Buried}, {snapshot(9, lost, 20), Buried},
		}},
		"an unknown cluster": {Reference{AnyCluster: true, Revision: 50, Lineage: present}, []row{
			{snapshot(8, unrelated, 90), Suspect}, {snapshot(8, unrelated, 50), Foreign},
			{accepted(snapshot(7, lost, 20)), Accepted}, {snapshot(7, further, 30), Buried},
		}},
	} {
		check(t, name, c.store, c.rows)
	}
}

// The store writes the timeline of the first row.
func TestTimelines(t *testing.T) {
	own := func(l *lineage.Lineage) row { return row{timeline(9, 0, l, 10, 50), Held} }
	idle := func(number int64, l *lineage.Lineage, from int64) Copy {
		return timeline(number, AfterRestore, l, raise+from, raise+from)
	}
	for name, rows := range map[string][]row{
		"lost":                         {own(present), {timeline(2, 0, lost, 1, 20), Buried}, {timeline(1, 0, copied, 1, 10), Held}},
		"no base":                      {own(present), {unfinished(timeline(1, 0, nil, 1, 20)), Empty}},
		"covered":                      {own(present), {timeline(2, 0, lost, 1, 20), Covered}, {timeline(1, 0, further, 1, 30), Buried}},
		"twins":                        {own(present), {timeline(2, 0, lost, 1, 20), Buried}, {timeline(1, 0, lost, 1, 20), Covered}},
		"an accepted copy covers none": {own(present), {accepted(timeline(2, 0, further, 1, 30)), Accepted}, {timeline(1, 0, lost, 1, 20), Buried}},
		"a note is old":                {own(present), {contained(timeline(1, 0, lost, 1, 20)), Buried}},
		"another store":                {own(present), {ofOther(timeline(2, 0, further, 1, 30)), Foreign}, {timeline(1, 0, lost, 1, 20), Buried}},

		"no lineage":           {own(nil), {timeline(2, 0, nil, 1, 5), Suspect}, {contained(timeline(1, 0, nil, 1, 5)), Assumed}},
		"a gap":                {{timeline(2, AfterGap, nil, 30, 50), Held}, {timeline(1, 0, nil, 1, 20), Covered}},
		"a gap that went back": {{timeline(2, AfterGap, nil, 10, 50), Held}, {timeline(1, 0, nil, 1, 20), Suspect}},
		"a gap and a raise":    {{timeline(2, AfterGap, nil, raise, raise), Held}, {timeline(1, 0, nil, 1, 20), Suspect}},
		"an accepted gap":      {own(nil), {accepted(timeline(2, AfterGap, nil, 30, 40)), Accepted}, {timeline(1, 0, nil, 1, 20), Suspect}},
		"a restore":            {{idle(3, nil, 20), Held}, {timeline(2, 0, nil, 1, 21), Suspect}, {timeline(1, 0, nil, 1, 20), Waived}},
		"a later drill":        {{timeline(2, 0, nil, 5, 10), Held}, {idle(3, nil, 20), Empty}, {timeline(1, 0, nil, 1, 20), Suspect}},
		"a drill hides nobody": {own(nil), {idle(10, lost.Restore(raise+20), 20), Empty}, {timeline(1, 0, lost, 1, 20), Suspect}},

		"a snapshot of a timeline": {own(present), {timeline(1, 0, lost, 1, 20), Buried}, {snapshot(7, lost, 20), Covered}, {snapshot(7, further, 30), Buried}},
		"of an accepted one":       {own(present), {accepted(timeline(1, 0, further, 1, 30)), Accepted}, {snapshot(7, lost, 20), Buried}},
		"of another store": {
			own(present), {ofOther(timeline(1, 0, unrelated, 60, 90)), Foreign},
			{snapshot(8, unrelated, 90), Foreign}, {snapshot(8, nil, 60), Covered}, {snapshot(8, nil, 59), Suspect}, {snapshot(7, lost, 70), Buried},
		},
		"in a hole of that store": {own(present), {withHole(ofOther(timeline(1, 0, nil, 1, 90))), Foreign}, {snapshot(7, nil, 60), Suspect}},
		"a covered timeline hides no loss": {
			{timeline(2, AfterGap, nil, 30, 50), Held}, {timeline(1, 0, nil, 1, 20), Covered}, {missing(snapshot(7, nil, 15)), Suspect},
		},
	} {
		first := rows[0].copy
		check(t, name, Reference{AnyCluster: true, Revision: first.Revision, Lineage: first.Timeline.Lineage, Timeline: first.Timeline}, rows)
	}
}

func TestStoreWithoutTimeline(t *testing.T) {
	idle := func(from int64) Copy { return timeline(2, AfterRestore, nil, raise+from, raise+from) }
	for name, rows := range map[string][]row{
		"by revision":        {{timeline(2, 0, nil, 1, 50), Assumed}, {contained(timeline(1, 0, nil, 1, 51)), Suspect}},
		"by position":        {{missing(timeline(1, 0, nil, 1, 50)), Suspect}},
		"not applied yet":    {{inStore(timeline(1, 0, wrote(present, 6, 50, 51), 1, 51)), Held}},
		"a restore":          {{idle(50), Suspect}, {timeline(1, 0, nil, 1, 50), Assumed}},
		"a drill":            {{idle(10), Empty}, {timeline(1, 0, nil, 1, 50), Assumed}, {snapshot(7, nil, raise+10), Suspect}},
		"only raised":        {{timeline(1, 0, present, 1, raise), Held}, {snapshot(7, nil, 60), Suspect}},
		"an older snapshot":  {{timeline(1, 0, nil, 70, 80), Suspect}, {snapshot(7, nil, 60), Covered}, {snapshot(7, nil, 81), Suspect}},
		"a gap without base": {{unfinished(timeline(2, AfterGap, nil, 70, 70)), Empty}, {timeline(1, 0, nil, 1, 60), Suspect}},
	} {
		check(t, name, Reference{Cluster: 7, Revision: 50, Lineage: present}, rows)
	}
}
