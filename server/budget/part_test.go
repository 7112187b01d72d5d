package budget

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/testseed"
)

func partsOf(b *Budget, n int) (parts []*Budget) {
	for range n {
		parts = append(parts, b.Part(b.opts.Logger))
	}
	return parts
}

// A store with many connections gets a quarter.
func TestPartIsCapped(t *testing.T) {
	b := newBudget(400)
	p := partsOf(b, 2)
	expect(t, "++--+", p[0].client().Ask(50), p[0].client().Ask(50), p[0].client().Ask(50), p[0].client().Ask(1), p[1].client().Ask(100))
	if whole, part := b.Stats(), p[1].Stats(); whole.Used != 200 || whole.Waiting != 2 || part != (Stats{Bytes: 100, Used: 100}) {
		t.Errorf("the budget has %+v, and the second part %+v", whole, part)
	}
}

func TestOversizedAnswerGoesBesideItsPart(t *testing.T) {
	p := partsOf(newBudget(400), 4)
	first, second, third := p[0].client().Ask(5000), p[1].client().Ask(5000), p[2].client().Ask(5000)
	expect(t, "++-+++", first, second, third, p[0].client().Ask(1), p[2].client().Ask(1), p[3].client().Ask(300))
	first.Done()
	expect(t, "+", third)
}

func TestPartsTakeTurns(t *testing.T) {
	p := partsOf(newBudget(400), 7)
	for _, part := range p[:3] {
		part.client().Ask(100)
	}
	p[3].client().Ask(50)
	running := p[4].client().Ask(50)
	first, second, other := p[5].client().Ask(50), p[5].client().Ask(50), p[6].client().Ask(50)
	expect(t, "---", first, second, other)
	running.Done()
	expect(t, "+--", first, second, other)
	first.Done()
	expect(t, "-+", second, other)
}

// In any order of calls, every room is admitted in the end, and nothing is left over.
func TestPartsAtRandom(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.For(t), 0))
	b := newBudget(400)
	p := partsOf(b, 8)
	var rooms []*Room
	for i := 0; i < 2000 || len(rooms) > 0; i++ {
		if i < 2000 && (len(rooms) == 0 || r.IntN(2) == 0) {
			rooms = append(rooms, p[r.IntN(len(p))].client().Ask(1<<r.IntN(10)))
			continue
		}
		at := slices.IndexFunc(rooms, ready)
		if at < 0 || b.total.used > b.opts.Bytes {
			t.Fatalf("%d rooms, the first admitted one at %d, %d bytes used", len(rooms), at, b.total.used)
		}
		if r.IntN(4) == 0 {
			at = r.IntN(len(rooms)) // it may give up while it waits
		}
		rooms[at].Done()
		rooms = slices.Delete(rooms, at, at+1)
	}
	if b.total != (account{}) || b.waiting+b.huge+len(b.parts) != 0 || b.full {
		t.Errorf("left over: %+v", b)
	}
}
