package lineage

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/testseed"
)

// write is one write of a client. No other has its serial number. The revision is 0 for a change of settings.
type write struct{ serial, revision int64 }

// store keeps its whole history beside its lineage.
type store struct {
	lineage  *Lineage
	revision int64
	running  bool // it has begun its generation
	writes   []write
	// family changes when the store is adopted.
	family int
}

type model struct {
	*rand.Rand
	serial int64
	stores []*store
}

func (m *model) write(s *store) {
	if !s.running {
		s.lineage, s.running = s.lineage.Begin(m.Uint64()|1, s.revision), true
	}
	m.serial++
	t, w := s.lineage.Tally, write{serial: m.serial}
	if m.IntN(8) == 0 {
		t.Settings++
	} else {
		s.revision++
		t.Revision, w.revision = s.revision, s.revision
	}
	s.lineage, s.writes = s.lineage.At(t), append(slices.Clip(s.writes), w)
}

func (m *model) step() {
	s := m.stores[m.IntN(len(m.stores))]
	switch n := m.IntN(100); {
	case n < 40:
		m.write(s)
	case n < 60: // a restart
		s.running = false
	case n < 70: // an expiry, or a raise
		s.revision += []int64{1, 1_000_000, 1_000_000_000}[m.IntN(3)]
	case n < 95: // a copy of the disk, or a backup
		copied := *s
		copied.running, copied.lineage = false, Decode(s.lineage.Encode())
		m.stores = append(m.stores, &copied)
	case n < 97:
		m.stores = append(m.stores, &store{lineage: new(Lineage), revision: 1})
	case n < 98 && len(s.writes) > 0: // an earlier release has run
		s.lineage, s.running, s.family = Adopt(m.Uint64()|1, s.revision), false, int(m.Int32())+1
	}
}

// shared returns how many writes two stores have in common.
func shared(a, b *store) (n int) {
	for n < min(len(a.writes), len(b.writes)) && a.writes[n] == b.writes[n] {
		n++
	}
	return n
}

func truth(a, b *store) Relation {
	switch n := shared(a, b); {
	case n == len(a.writes) && n == len(b.writes):
		return Same
	case n == len(a.writes):
		return Behind
	case n == len(b.writes):
		return Ahead
	}
	return Forked
}

// check compares the answers about two stores with their histories. It reports whether they were certain.
func check(t *testing.T, a, b *store) bool {
	t.Helper()
	got, want := Compare(a.lineage, b.lineage), truth(a, b)
	if got == Unrelated && shared(a, b) == 0 {
		got = Forked
	}
	if got != Uncertain && got != want {
		t.Fatalf("Compare = %d, want %d:\n%+v\n%+v", got, want, a.lineage, b.lineage)
	}
	lacked := b.writes[shared(a, b):]
	v := a.lineage.Judge(ParsePoint(b.lineage.Point().String()))
	if v == Has && len(lacked) > 0 || v.Lost() && len(lacked) == 0 || v == Waived {
		t.Fatalf("Judge = %d, but %d writes are lacked:\n%+v\n%+v", v, len(lacked), a.lineage, b.lineage)
	}
	if loss := a.lineage.LossTo(b.lineage); v == Lacks && len(b.lineage.Generations) < maxGenerations && len(a.lineage.Generations) < maxGenerations {
		keys := slices.DeleteFunc(slices.Clone(lacked), func(w write) bool { return w.revision == 0 })
		// Revisions that the server has made itself may lie before the first lost one.
		wrong := len(keys) > 0 && (loss.First > keys[0].revision || loss.Last != keys[len(keys)-1].revision) || len(keys) == 0 && loss.Last != 0
		kept := func(w write) bool { return w.revision >= loss.First }
		if wrong || loss.Settings != (len(keys) < len(lacked)) || loss.First > 0 && slices.ContainsFunc(b.writes[:shared(a, b)], kept) {
			t.Fatalf("LossTo = %+v, but %v are lacked:\n%+v\n%+v", loss, lacked, a.lineage, b.lineage)
		}
	}
	return got != Uncertain
}

func TestAgainstWholeHistories(t *testing.T) {
	random := rand.New(rand.NewPCG(testseed.For(t), 0))
	found := map[Relation]int{}
	for range 40 {
		m := &model{Rand: random, stores: []*store{{lineage: new(Lineage), revision: 1}}}
		for range 300 {
			if m.step(); len(m.stores) > 6 && m.IntN(3) > 0 {
				m.stores = m.stores[1:] // so that the histories grow long
			}
			for _, b := range m.stores {
				a := m.stores[m.IntN(len(m.stores))]
				if !check(t, a, b) && a.family == b.family {
					t.Fatalf("no answer, although no earlier release lies between:\n%+v\n%+v", a.lineage, b.lineage)
				}
				found[Compare(a.lineage, b.lineage)]++
			}
		}
	}
	for r := Uncertain; r <= Unrelated; r++ {
		if found[r] == 0 {
			t.Errorf("no two stores had the relation %d", r)
		}
	}
}

func TestThinnedListIsNeverWrong(t *testing.T) {
	m, s := &model{Rand: rand.New(rand.NewPCG(testseed.For(t), 0))}, &store{lineage: new(Lineage), revision: 1}
	for range 4 * maxGenerations {
		for range 1 + m.IntN(5) {
			m.write(s)
		}
		s.running = false
		if copied := *s; m.IntN(8) == 0 {
			for range m.IntN(3) {
				m.write(&copied)
			}
			m.stores = append(m.stores, &copied)
		}
	}
	forgotten := 0
	for _, b := range m.stores {
		if !check(t, s, b) {
			forgotten++
		}
		check(t, b, s)
		check(t, b, m.stores[m.IntN(len(m.stores))])
	}
	if n := len(s.lineage.Generations); n != maxGenerations || forgotten == 0 || len(s.lineage.Encode()) > MaxBytes {
		t.Errorf("the list has %d generations in %d bytes, and has forgotten %d copies", n, len(s.lineage.Encode()), forgotten)
	}
}

func TestCrashLoopKeepsUsefulGenerations(t *testing.T) {
	m, s := &model{Rand: rand.New(rand.NewPCG(testseed.For(t), 0))}, &store{lineage: new(Lineage), revision: 1}
	run := func(writes int) {
		for range writes {
			m.write(s)
			s.writes = nil
		}
		s.running = false
	}
	for range 2 * maxGenerations { // years of ordinary restarts
		run(200)
	}
	var useful []Point
	for range 10 {
		run(100)
		useful = append(useful, s.lineage.Point())
	}
	for range 5000 {
		s.revision += 1_000_000 // as after each crash with --sync=relaxed
		run(3)
	}
	for i, p := range useful {
		if v := s.lineage.Judge(p); v != Has {
			t.Errorf("generation %d before the crash loop: Judge = %d, want Has", i, v)
		}
	}
}

// history returns a lineage whose generations have the IDs, and end at the revisions.
func history(idsAndEnds ...int64) *Lineage {
	l := new(Lineage)
	for pair := range slices.Chunk(idsAndEnds, 2) {
		l = l.Begin(uint64(pair[0]), max(l.Tally.Revision, 1)).At(Tally{Revision: pair[1]})
	}
	return l
}

func TestWaivers(t *testing.T) {
	moment, production := history(1, 10), history(1, 20, 2, 30)
	restored := moment.Restore(1000).Waive(production.Points()...)
	for name, c := range map[string]struct {
		store, other *Lineage
		want         Verdict
	}{
		"what the restore saw":          {restored, production, Waived},
		"an earlier part of that":       {restored, history(1, 15), Waived},
		"what production wrote later":   {restored, history(1, 20, 2, 31), Lacks},
		"a history that it did not see": {restored, history(1, 12, 3, 13), Lacks},
		"a successor":                   {restored.Begin(4, 1000).At(Tally{Revision: 1001}), production, Waived},
		"production, of a silent drill": {production, restored, Has},
		"production, of a busy drill":   {production, restored.Begin(4, 1000).At(Tally{Revision: 1001}), Lacks},
		"up to a revision":              {moment.waiveUpTo(30), production, Waived},
		"beyond that revision":          {moment.waiveUpTo(29), production, Lacks},
		"a copy without a lineage":      {moment.waiveUpTo(30), nil, Unknown},
	} {
		if got := Decode(c.store.Encode()).Judge(c.other.Point()); got != c.want {
			t.Errorf("%s: Judge = %d, want %d", name, got, c.want)
		}
	}
}

func TestManyWaiversStayInForce(t *testing.T) {
	var others []Point
	for i := range int64(3 * maxWaivers) {
		others = append(others, history(1, 10, 2+i, 11+i).Point())
	}
	l := history(1, 10).Waive(others...)
	slices.Reverse(others)
	if again := history(1, 10).Waive(others...); !reflect.DeepEqual(Decode(l.Encode()), again) {
		t.Errorf("another order gives %+v, want %+v", again, l)
	}
	for _, p := range others {
		if v := l.Judge(p); v != Waived {
			t.Fatalf("Judge(%v) = %d, want Waived", p, v)
		}
	}
}

func TestBack(t *testing.T) {
	whole := history(1, 10, 2, 20, 3, 30)
	repaired := whole.Back(15).Begin(4, 15).At(Tally{Revision: 99})
	for other, want := range map[*Lineage]Verdict{history(1, 10, 2, 15): Has, history(1, 10, 2, 16): Lacks, whole: Lacks} {
		if got := repaired.Judge(other.Point()); got != want {
			t.Errorf("Judge(%v) = %d, want %d", other.Point(), got, want)
		}
	}
}

func TestLossIsTold(t *testing.T) {
	for want, loss := range map[string]Loss{
		"it may have writes that this store lacks":                                        {},
		"it has revisions 11 to 30, which this store lacks":                               history(1, 10, 4, 99).LossTo(history(1, 20, 2, 30)),
		"it has revision 11, which this store lacks":                                      history(1, 10).LossTo(history(1, 10, 2, 11)),
		"it has writes up to revision 7, which this store lacks":                          {Last: 7},
		"it has changes of users, roles or quotas, which this store lacks":                {Settings: true},
		"it has revision 3 and changes of users, roles or quotas, which this store lacks": {3, 3, true},
	} {
		if got := loss.In("it"); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestSnapshotBackFromEtcd(t *testing.T) {
	l := history(1, 10)
	sealed := l.Seal(12, 3)
	if got := Unseal(sealed, 12, 3); !reflect.DeepEqual(got, l) {
		t.Errorf("an unchanged snapshot has %+v, want %+v", got, l)
	}
	if keys, users := Unseal(sealed, 13, 3), Unseal(sealed, 12, 4); keys != nil || users != nil {
		t.Errorf("snapshots with later writes have %+v and %+v, want no lineage", keys, users)
	}
}

// TestFormat holds version 1 still.
func TestFormat(t *testing.T) {
	l := history(1, 10, 2, 300).Restore(7).waiveUpTo(5)
	const binary = "\x01\x00\x07\xac\x02\x00\x02" + "\x00\x00\x00\x00\x00\x00\x00\x01\x01\x01\x0a\x00" + "\x00\x00\x00\x00\x00\x00\x00\x02\x02\x0a\x00\x00" +
		"\x01\x00\x00\x00\x00\x00\x00\x00\x00\x05\x00"
	if got := string(l.Encode()); got != binary || !reflect.DeepEqual(Decode([]byte(binary)), l) {
		t.Errorf("the binary form is %q, want %q", got, binary)
	}
	if got, want := l.Point().String(), "v1-0-1-2-2-300-0-7"; got != want {
		t.Errorf("the text form is %q, want %q", got, want)
	}
}

func FuzzDecode(f *testing.F) {
	known := history(1, 10, 2, 300).waiveUpTo(5)
	f.Add(known.Encode())
	f.Add(Adopt(1, 9).Encode())
	f.Add([]byte(known.Point().String()))
	f.Fuzz(func(t *testing.T, data []byte) {
		known.Judge(ParsePoint(string(data)))
		l := Decode(data)
		if l == nil {
			return
		}
		if again := Decode(l.Encode()); !reflect.DeepEqual(again, l) || Compare(l, again) != Same {
			t.Errorf("%+v is encoded as %+v", l, again)
		}
		known.LossTo(l)
		l.LossTo(known)
		l.Back(5).Begin(3, 5).Waive(known.Points()...)
	})
}

func TestDamagedPendingSaysNothing(t *testing.T) {
	want := Pending{[16]byte{1, 2}, history(1, 10, 2, 300).Restore(400)}
	data := want.Encode()
	if got := DecodePending(data); got.Batch != want.Batch || got.Lineage.Point() != want.Lineage.Point() {
		t.Fatalf("got %+v, want %+v", got, want)
	}
	for i := range data {
		flipped := slices.Clone(data)
		flipped[i] ^= 1
		if DecodePending(flipped) != (Pending{}) || DecodePending(data[:i]) != (Pending{}) {
			t.Errorf("damage at byte %d is not noticed", i)
		}
	}
}
