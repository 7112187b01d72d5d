package repair

import (
	"testing"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/lineage"
)

func lineageIn(t *testing.T, snapshot *source.Source) *lineage.Lineage {
	return source.LineageOf(must(snapshot.Open(t.Context(), source.Moment{})).File.Meta())
}

func TestRepairKeepsTheLineage(t *testing.T) {
	base := newStore(t)
	base.put("key", "the-first-value")
	early := lineageIn(t, base.snapshot()).Point()
	base.put("key", "the-second-value")
	base.put("key-other", "value")
	snapshot := base.snapshot()
	late := lineageIn(t, snapshot).Point()
	base.age()
	// want is the repaired store's verdict on the late snapshot.
	for name, c := range map[string]struct {
		ruined string
		from   *source.Source
		want   lineage.Verdict
	}{
		"an old value is lost":       {"the-first-value", nil, lineage.Has},
		"a current value is lost":    {"the-second-value", nil, lineage.Lacks},
		"the snapshot has the value": {"the-second-value", snapshot, lineage.Has},
	} {
		t.Run(name, func(t *testing.T) {
			s := base.clone(t)
			s.ruin(s.database(), c.ruined)
			s.repaired(c.from, "")
			s.put("later", "value")
			if l := lineageIn(t, s.snapshot()); l.Judge(early) != lineage.Has || l.Judge(late) != c.want {
				t.Errorf("the verdicts are %d and %d, want %d and %d. The lineage is %+v", l.Judge(early), l.Judge(late), lineage.Has, c.want, l)
			}
		})
	}
}
