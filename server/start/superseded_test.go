package start

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// wrote returns the lineage after a new generation, in which clients took the store to a revision.
func wrote(l *lineage.Lineage, id uint64, to int64) *lineage.Lineage {
	return l.Begin(id, l.Tally.Revision).At(lineage.Tally{Revision: to})
}

// Two histories part at revision 10. The superseded server has gone on to revision 20, and the other history to 30.
var (
	shared = wrote(new(lineage.Lineage), 1, 10)
	ours   = wrote(shared, 2, 20)
	theirs = wrote(shared, 3, 30)
)

// superseded returns the next step of a superseded server that has noted a lineage at revision 30, and now hears from a leader.
func superseded(t *testing.T, noted, leader *lineage.Lineage) Step {
	s := &script{t: t, Facts: Facts{Settings: Settings{Name: "a"}}}
	s.learn(strings.Fields("peers=a,b dir=database,raft,superseded kept=writes"))
	s.Kept.Applied, s.Kept.Whole, s.Kept.Other, s.Kept.OtherRevision = ours, ours, noted, 30
	led := &peerspb.State{Phase: peerspb.State_MEMBER, Member: id("b"), Leader: id("b"), Revision: leader.Tally.Revision, Lineage: leader.Encode()}
	s.Surveys = []selfmanage.Survey{{{State: led}}}
	return Next(&s.Facts)
}

// Each note costs a sync, so only a new generation or more than a million revisions cause one.
func TestSupersededServerRarelyNotesTheOtherHistory(t *testing.T) {
	for name, c := range map[string]struct {
		leader *lineage.Lineage
		want   Action
	}{
		"no change":           {theirs, Wait},
		"a million revisions": {wrote(shared, 3, 1_000_030), Wait},
		"one more":            {wrote(shared, 3, 1_000_031), NoteOther},
		"a new generation":    {wrote(theirs, 4, 31), NoteOther},
	} {
		if got := superseded(t, theirs, c.leader).Action; got != c.want {
			t.Errorf("%s: got the step %q, want %q", name, got, c.want)
		}
	}
}

func TestSupersededServerSaysWhatEachHistoryLacks(t *testing.T) {
	why := superseded(t, theirs, theirs).Why
	assert.Fails(t, why, "this member has revisions 11 to 20, which the other history lacks")
	assert.Fails(t, why, "The other history has revisions 11 to 30")
	assert.Fails(t, superseded(t, shared, shared).Why, "does not serve. If you keep") // the other history has no writes of its own
}
