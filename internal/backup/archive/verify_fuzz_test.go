package archive

import (
	"encoding/binary"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// mutations returns changed copies of data. They make each run of the tests a short fuzz run, which TEST_SEED repeats.
func mutations(data []byte, n int) (all [][]byte) {
	r := rand.New(rand.NewPCG(testseed.Value(), uint64(len(data))))
	for range n {
		changed := slices.Clone(data)
		for range 1 + r.IntN(2) {
			switch at, from := r.IntN(len(changed)), r.IntN(len(data)); r.IntN(8) {
			case 0:
				changed = slices.Insert(changed, at, data[from])
			case 1:
				changed = slices.Delete(changed, at, at+1)
			case 2, 3:
				changed[at] = byte(r.Uint32())
			case 4, 5:
				changed[at] = data[from]
			default:
				changed[at] ^= 1 << r.IntN(8)
			}
		}
		all = append(all, changed)
	}
	return append(all, data)
}

// FuzzNames lists a place whose objects have arbitrary names, one on each line.
func FuzzNames(f *testing.F) {
	s := newSample(f, 1, firstTimeline)
	names := slices.Sorted(maps.Keys(s.place.data))
	for i, reason := range []Reason{Writer, Accepted, Contained, Forked} {
		note := Object{Store: s.store, Timeline: s.timeline, Kind: KindNote, Reason: reason, Number: int64(i) + 1}
		if note.To = s.index.End; reason == Writer {
			note.Settings = Settings{Interval: 5 * time.Second, KeepFor: 720 * time.Hour, Keys: 0xabcdef01}
		}
		if o, ok := parseName(note.Name()); !ok || *o != note {
			f.Fatalf("%s was read as %+v", note.Name(), o)
		}
		names = append(names, note.Name())
	}
	for i, name := range names {
		for _, changed := range mutations([]byte(name), 30) {
			f.Add(strings.Join(slices.Concat(names[:i], []string{string(changed)}, names[i+1:]), "\n"))
		}
	}
	f.Fuzz(func(t *testing.T, text string) {
		place := &shelf{data: map[string][]byte{}}
		for name := range strings.SplitSeq(text, "\n") {
			place.data[name] = []byte{}
			if o, ok := parseName(name); ok && o.Name() != name {
				t.Errorf("%q was read as %q", name, o.Name())
			}
		}
		c, err := List(t.Context(), place)
		if err != nil {
			return
		}
		for _, s := range c.Stores {
			if _, err := s.Verify(t.Context(), VerifyOptions{}); err != nil {
				t.Error(err)
			}
			for _, own := range s.Timelines {
				if slices.Contains(s.Buried(own), own) {
					t.Errorf("timeline %s lacks its own writes", own.ID)
				}
			}
			if _, err := s.Open(t.Context(), OpenOptions{}); err == nil {
				t.Error("empty objects were opened")
			}
		}
	})
}

// readAnyhow verifies and reads a place with one strange object. If Verify finds no fault, the newest moment must be readable.
func readAnyhow(t *testing.T, place *shelf) {
	v := verdictOf(t, place, VerifyOptions{})
	view, err := storeIn(t, place).Open(t.Context(), OpenOptions{})
	if err == nil {
		defer view.Close()
		ix, ixErr := view.Index(t.Context())
		if err = ixErr; err == nil {
			err = view.Live(t.Context(), ix, func(string, *mvcc.Version, []byte) error { return nil })
		}
	}
	if err != nil && len(v.Faults) == 0 && !errors.Is(v.Locked, ErrNoIdentity) {
		t.Errorf("the backup is proved, but: %v", err)
	}
}

// FuzzTable mends the checksum of the table, so that the input reaches the code behind it.
func FuzzTable(f *testing.F) {
	s, _ := steadySample(f)
	shorts := []string{"claim", "new1", "merged", "newest"}
	for i, short := range shorts {
		for _, data := range mutations(s.place.data[s.name(short)], 100) {
			f.Add(uint8(i), data)
		}
	}
	f.Fuzz(func(t *testing.T, which uint8, data []byte) {
		place, data := s.copyOfPlace(), append([]byte{}, data...)
		var h header
		_, _ = binary.Decode(data, binary.BigEndian, &h)
		if at := int64(headerBytes) + int64(h.NameLen) + int64(h.Pieces)*int64(rowBytes); at+8 <= int64(len(data)) {
			binary.BigEndian.PutUint64(data[at:], xxhash.Sum64(data[:at]))
		}
		place.data[s.name(shorts[int(which)%len(shorts)])] = data
		readAnyhow(t, place)
	})
}

// FuzzBlocks compresses the input as the blocks of the newest object, with the right checksums.
func FuzzBlocks(f *testing.F) {
	s := newSample(f, 1, firstTimeline)
	o, original := *s.objects["newest"], s.pieces["newest"][0]
	metas, err := inflate(&o, original.Metas, original.metas)
	s.must(err)
	values, err := inflate(&o, original.Values, original.values)
	s.must(err)
	for _, changed := range mutations(metas, 300) {
		f.Add(changed, values)
	}
	f.Fuzz(func(t *testing.T, metas, values []byte) {
		place, p := s.copyOfPlace(), *original
		var first, second error
		p.metas, p.Metas, first = s.packer.seal(metas)
		p.values, p.Values, second = s.packer.seal(values)
		if err := errors.Join(first, second); err != nil {
			t.Fatal(err)
		}
		place.data[o.Name()] = Encode(&o, []*Piece{&p})
		readAnyhow(t, place)
	})
}
