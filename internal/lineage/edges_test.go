package lineage

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestGuessesAtTheirBounds(t *testing.T) {
	const half = RestoreDistance / 2
	pair := func(a, b bool) string { return fmt.Sprint(a, b) }
	assert.Equal(t, pair(GuessLacks(5, 5), GuessLacks(5, 6)), "false true")
	assert.Equal(t, pair(GuessRaised(5, 4+half), GuessRaised(5, 5+half)), "false true")
	assert.Equal(t, pair(GuessWaived(6, 5+RestoreDistance), GuessWaived(5, 5+RestoreDistance)), "false true")
	assert.Equal(t, pair(GuessWaived(RestoreDistance+1, RestoreDistance), GuessWaived(RestoreDistance, RestoreDistance)), "false true")
}

func TestWhatVerdictsAndRelationsMean(t *testing.T) {
	var settled, lost, parted []int
	for i := range 6 {
		for list, is := range map[*[]int]bool{&settled: Verdict(i).Settled(), &lost: Verdict(i).Lost(), &parted: Relation(i).Parted()} {
			if is {
				*list = append(*list, i)
			}
		}
	}
	assert.Equal(t, fmt.Sprint(settled, lost, parted), fmt.Sprint([]Verdict{Has, Waived}, []Verdict{Lacks, Foreign}, []Relation{Forked, Unrelated}))
}

func TestOnlyABegunGenerationIsOpen(t *testing.T) {
	for l, want := range map[*Lineage]bool{{}: true, Adopt(1, 5): true, Adopt(1, 5).Begin(2, 5): false, history(1, 5): false} {
		assert.Equal(t, l.Closed(), want)
	}
}

func TestRelatives(t *testing.T) {
	p := history(1, 5, 2, 9).Point()
	for l, want := range map[*Lineage]bool{nil: false, {}: false, history(2, 5): false, history(1, 3, 7, 8): true} {
		assert.Equal(t, l.Related(p), want)
	}
	assert.Equal(t, len((*Lineage)(nil).Points()), 0)
}

func TestKnowsRestoreOf(t *testing.T) {
	before := history(1, 5)
	restored := before.Restore(100).Begin(2, 100).At(Tally{Revision: 101})
	assert.Equal(t, len(restored.SinceRestore()), 1)
	assert.Equal(t, restored.KnowsRestoreOf(before), true)
	assert.Equal(t, restored.Begin(3, 101).KnowsRestoreOf(restored), true)
	assert.Equal(t, history(1, 5, 4, 500).KnowsRestoreOf(restored), false)
	assert.Equal(t, before.Waive(restored.Points()...).KnowsRestoreOf(restored), true)
	assert.Equal(t, before.Waive(history(1, 5, 4, 500).Points()...).KnowsRestoreOf(restored), false)
}

// The first lost revision is named only if the lists show it.
func TestLossToAStranger(t *testing.T) {
	assert.Equal(t, history(1, 5).LossTo(history(2, 9)), Loss{First: 2, Last: 9})
	assert.Equal(t, new(Lineage).LossTo(Adopt(2, 9)), Loss{Last: 9})
	for loss, want := range map[Loss]string{
		{}: "x may have writes", {Settings: true}: "x has changes of users", {Last: 9}: "x has writes up to revision 9,",
		{First: 9, Last: 9}: "x has revision 9,", {First: 2, Last: 9, Settings: true}: "x has revisions 2 to 9 and changes",
	} {
		if got := loss.In("x"); !strings.HasPrefix(got, want) {
			t.Errorf("%+v reads %q", loss, got)
		}
	}
}

func TestPointInAName(t *testing.T) {
	for _, p := range []Point{{Known: true}, Adopt(0xab, 9).Restore(7).Point(), history(1, 5, 2, 9).Point()} {
		assert.Equal(t, ParsePoint(p.String()), p)
	}
	for _, text := range []string{"", "v2-0-1-1-1-5-0-0", "v1-2-1-1-1-5-0-0", "v1-0-1-1-1-5-0-0x", "v1-0-1-1-1--5-0-0"} {
		assert.Equal(t, ParsePoint(text), Point{})
	}
}

func TestWrote(t *testing.T) {
	batch := func(stamp func(*[16]byte, uint64), generation uint64) (id [16]byte) {
		id[0] = 9
		stamp(&id, generation)
		return id
	}
	l := history(1, 5, 2, 9)
	assert.Equal(t, l.Wrote(batch(StampWrite, 1)), true)
	assert.Equal(t, l.Wrote(batch(Stamp, 1)), false)
	assert.Equal(t, l.Wrote(batch(StampWrite, 3)), false)
	assert.Equal(t, (*Lineage)(nil).Wrote(batch(StampWrite, 1)), false)
	restored := l.Restore(100).Begin(3, 100)
	assert.Equal(t, restored.At(Tally{Revision: 100}).Wrote(batch(StampWrite, 3)), false)
	assert.Equal(t, restored.At(Tally{Revision: 101}).Wrote(batch(StampWrite, 3)), true)
	assert.Equal(t, l.Restore(7).Wrote(batch(StampWrite, 2)), false)
}

// Revisions that a restore has skipped are no loss.
func TestLossBeginsAfterARaise(t *testing.T) {
	before := history(1, 10)
	restored := before.Restore(100).Begin(2, 100).At(Tally{Revision: 105})
	assert.Equal(t, before.LossTo(restored), Loss{First: 101, Last: 105})
}

func TestUnknownLineageJudgesNothing(t *testing.T) {
	assert.Equal(t, (*Lineage)(nil).Judge(history(1, 5).Point()), Unknown)
}

func TestOnlyLackedWritesAreWaived(t *testing.T) {
	l := history(1, 10, 2, 20).waiveUpTo(15)
	for name, p := range map[string]Point{"unknown": {}, "its own": l.Point(), "waived before": history(1, 10, 3, 12).Point()} {
		if got := l.Waive(p); !reflect.DeepEqual(got, l) {
			t.Errorf("a point that is %s adds a waiver: %+v", name, got.Waived)
		}
	}
}

// At and Back leave out a generation without writes. An adopted one stays, because it stands for the past.
func TestEarlierStates(t *testing.T) {
	whole := history(1, 10, 2, 20, 3, 30)
	for name, c := range map[string]struct{ got, want *Lineage }{
		"before the first write":            {history(1, 10).At(Tally{}), new(Lineage)},
		"before the last generation":        {whole.At(Tally{Revision: 20}), history(1, 10, 2, 20)},
		"adopted at revision 0":             {Adopt(1, 0).At(Tally{}), Adopt(1, 0)},
		"back into a generation":            {whole.Back(15), history(1, 10, 2, 15)},
		"back to the start of a generation": {whole.Back(10), history(1, 10)},
		"back, without any writes":          {new(Lineage).Back(5), new(Lineage)},
	} {
		if !reflect.DeepEqual(c.got, c.want) {
			t.Errorf("%s: got %+v, want %+v", name, c.got, c.want)
		}
	}
}

func TestMalformedLineageIsUnknown(t *testing.T) {
	whole := history(1, 10, 2, 300).waiveUpTo(5).Encode()
	list := func(generations ...Generation) []byte { return (&Lineage{Generations: generations}).Encode() }
	malformed := map[string][]byte{
		"a later version":              append([]byte{version + 1}, whole[1:]...),
		"a byte too many":              append(slices.Clone(whole), 0),
		"a number without room":        history(1, maxNumber+1).Encode(),
		"a generation without an ID":   list(Generation{Number: 1}),
		"no first generation":          list(Generation{ID: 1, Number: 2}),
		"a repeated number":            list(Generation{ID: 1, Number: 1}, Generation{ID: 2, Number: 1}),
		"adopted without a generation": (&Lineage{Adopted: true}).Encode(),
		"writes without a generation":  (&Lineage{Tally: Tally{Settings: 1}}).Encode(),
	}
	for n := range whole {
		malformed[fmt.Sprint("only ", n, " bytes")] = whole[:n]
	}
	for name, data := range malformed {
		if l := Decode(data); l != nil {
			t.Errorf("%s: got %+v", name, l)
		}
	}
}

func TestPendingWithUnknownLineageKeepsItsBatch(t *testing.T) {
	p := Pending{Batch: [16]byte{1, 2}}
	assert.Equal(t, DecodePending(p.Encode()), p)
}
