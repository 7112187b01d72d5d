package archive

import (
	"cmp"
	"context"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/testing/slow"
)

// sortedNames is a bucket that lists in order, and counts the names that it sends.
type sortedNames struct {
	destination.Target
	names []string
	sent  int
	// stubborn makes it skip nothing.
	stubborn bool
}

func (b *sortedNames) ScanObjects(_ context.Context, _ string, begin func() func(string, int64) string) error {
	slices.Sort(b.names)
	each, after := begin(), ""
	for _, name := range b.names {
		if name > after || b.stubborn {
			b.sent++
			after = cmp.Or(each(name, 1), after)
		}
	}
	return nil
}

func logBetween(from, to, merges int64) *Object {
	return &Object{Store: 1, Kind: KindLog, Number: merges, Range: Range{From: endAt(from), To: endAt(to), FromRev: from, ToRev: to}}
}

// grow adds uploads and their merges, and removes nothing.
func (b *sortedNames) grow(from, to int64) {
	if from == 0 {
		b.names = append(b.names, (&Object{Store: 1, Kind: KindBase, Final: true}).Name())
	}
	for end := from + 1; end <= to; end++ {
		for merges, length := range []int64{1, 32, 1024} {
			if end%length == 0 {
				b.names = append(b.names, logBetween(end-length, end, int64(merges)).Name())
			}
		}
	}
}

func listed(t *testing.T, l *Lister, b *sortedNames) *Timeline {
	t.Helper()
	b.sent = 0
	c, err := l.List(t.Context(), b)
	if err != nil {
		t.Fatal(err)
	}
	return c.Stores[0].Timelines[0]
}

func TestRefusedDeletesKeepListingsSmall(t *testing.T) {
	const most = 7 * pageNames
	for _, stubborn := range []bool{false, true} {
		b, l, end := &sortedNames{stubborn: stubborn}, new(Lister), int64(20_000)
		b.grow(0, end)
		for round := range 8 {
			line := listed(t, l, b)
			if head := line.Head(); head.End != endAt(end) || int64(len(head.Logs)) != end/1024+end%1024/32+end%32 {
				t.Fatalf("round %d: a chain of %d objects ends at %d, want %d", round, len(head.Logs), head.End.Position, end)
			}
			if line.Objects > most || round > 0 && !stubborn && b.sent > most || round == 0 && line.Objects+line.Omitted != len(b.names) {
				t.Errorf("round %d: %d names were sent, %d kept and %d omitted", round, b.sent, line.Objects, line.Omitted)
			}
			if tips := line.LooseEnds(); len(tips) > 0 {
				t.Fatalf("round %d: %s seems to be a loose end", round, tips[0].Name())
			}
			b.grow(end, end+700)
			end += 700
		}
	}
}

func TestListingHidesNoBranch(t *testing.T) {
	slow.Test(t)
	for _, at := range []int64{5 * 1024, 5*1024 + 32, 5*1024 + 33} {
		b, l := new(sortedNames), new(Lister)
		b.grow(0, 10_000)
		listed(t, l, b)
		tip := logBetween(at, at+1, 0)
		tip.To.Batch[0] = 1
		b.names = append(b.names, tip.Name())
		for range len(b.names)/pageNames + 1 { // after so many listings, a Lister has read all names again
			listed(t, l, b)
		}
		line := listed(t, l, b)
		s := &StoreBackup{Timelines: []*Timeline{line}}
		if s.addBranches(line, line.LooseEnds()); len(s.Timelines) != 2 || s.Timelines[1].Head() == nil || s.Timelines[1].End() != tip.To {
			t.Errorf("the branch at %d is not whole: %d timelines", at, len(s.Timelines))
		}
	}
}

func TestOmittedSourcesCanBeRemoved(t *testing.T) {
	b, l := new(sortedNames), new(Lister)
	b.grow(0, 10*1024)
	for range 6 {
		line, gone := listed(t, l, b), map[string]bool{}
		for _, o := range line.Logs {
			gone[o.Name()] = !slices.Contains(line.Head().Logs, o)
		}
		b.names = slices.DeleteFunc(b.names, func(name string) bool { return gone[name] })
	}
	if len(b.names) != 11 {
		t.Errorf("%d names are left, want the base and ten objects", len(b.names))
	}
}
