package archive

import (
	"bytes"
	"encoding/binary"
	"errors"
	"maps"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/klauspost/compress/zstd"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// steadySample returns a sample without random tags, and the short names of its objects. A fuzzer's workers are processes with
// samples of their own. An object contains its name, so a seed fits those samples only if the names are equal.
func steadySample(f *testing.F) (*sample, []string) {
	s := newSample(f, 1, firstTimeline)
	clear(s.place.data)
	shorts := slices.Sorted(maps.Keys(s.objects))
	for _, short := range shorts {
		s.objects[short].Tag = 0
		s.put(short, s.objects[short], s.pieces[short]...)
	}
	return s, shorts
}

// keysAt returns the keys of a moment, with their values.
func keysAt(t *testing.T, place *shelf, o OpenOptions) (keys map[string]string, rev int64, _ error) {
	view, err := storeIn(t, place).Open(t.Context(), o)
	if err != nil {
		return nil, 0, err
	}
	defer view.Close()
	ix, err := view.Index(t.Context())
	if err != nil {
		return nil, 0, err
	}
	keys = map[string]string{}
	return keys, ix.Rev, view.Live(t.Context(), ix, func(key string, _ *mvcc.Version, value []byte) error {
		keys[key] = string(value)
		return nil
	})
}

// readMoments opens a revision, the history up to it, and a time. They may be refused.
func readMoments(t *testing.T, s *sample, place *shelf, moment uint8) {
	rev := int64(moment) % (s.index.Rev + 1)
	for _, o := range []OpenOptions{
		{At: Moment{Revision: rev}}, {At: Moment{Revision: rev}, Since: &Moment{}}, {At: Moment{Time: time.UnixMilli(s.now() - 500*int64(moment%40))}},
	} {
		_, _, _ = keysAt(t, place, o)
	}
}

// FuzzDamage replaces an object, and fixes no checksum. A View must be the store at its moment, or fail.
func FuzzDamage(f *testing.F) {
	s, shorts := steadySample(f)
	for i, short := range shorts {
		f.Add(uint8(i), uint8(7+i), s.place.data[s.name(short)])
	}
	f.Fuzz(func(t *testing.T, which, moment uint8, data []byte) {
		place, name := s.copyOfPlace(), s.name(shorts[int(which)%len(shorts)])
		place.data[name] = append([]byte{}, data...)
		sound, asked := bytes.Equal(data, s.place.data[name]), int64(moment)%(s.index.Rev+1)
		keys, rev, err := keysAt(t, place, OpenOptions{At: Moment{Revision: asked}})
		if err == nil && (asked != 0 && rev != asked || asked == 0 && rev != s.index.Rev || !maps.Equal(keys, s.states[rev])) {
			t.Errorf("revision %d was read as revision %d with the keys %q", asked, rev, keys)
		}
		if faults := verdictOf(t, place, VerifyOptions{}).Faults; sound != (len(faults) == 0) {
			t.Errorf("got the faults %v for an object that is sound: %v", faults, sound)
		}
	})
}

// FuzzRows gives any object other rows in its table. The sizes and checksums of the blocks stay right.
func FuzzRows(f *testing.F) {
	s, shorts := steadySample(f)
	for i, short := range shorts {
		var rows []byte
		for _, p := range s.pieces[short] {
			rows, _ = binary.Append(rows, binary.BigEndian, &p.row)
		}
		f.Add(uint8(i), uint8(7+i), rows)
	}
	f.Fuzz(func(t *testing.T, which, moment uint8, rows []byte) {
		short := shorts[int(which)%len(shorts)]
		place, o := s.copyOfPlace(), *s.objects[short]
		var pieces []*Piece
		for i, original := range s.pieces[short] {
			p := *original
			if _, err := binary.Decode(rows[min(i*rowBytes, len(rows)):], binary.BigEndian, &p.row); err != nil {
				break
			}
			p.Metas.Size, p.Metas.Sum, p.Values.Size, p.Values.Sum = original.Metas.Size, original.Metas.Sum, original.Values.Size, original.Values.Sum
			pieces = append(pieces, &p)
		}
		place.data[o.Name()] = Encode(&o, pieces)
		readAnyhow(t, place)
		readMoments(t, s, place, moment)
	})
}

// FuzzEntries is like FuzzBlocks, for the first piece of any object. So it reaches the bases, and the logs between them.
func FuzzEntries(f *testing.F) {
	s, shorts := steadySample(f)
	shorts = slices.DeleteFunc(shorts, func(short string) bool { return len(s.pieces[short]) == 0 })
	for i, short := range shorts {
		p := s.pieces[short][0]
		metas, first := inflate(s.objects[short], p.Metas, p.metas)
		values, second := inflate(s.objects[short], p.Values, p.values)
		s.must(errors.Join(first, second))
		f.Add(uint8(i), uint8(7+i), metas, values)
	}
	f.Fuzz(func(t *testing.T, which, moment uint8, metas, values []byte) {
		short := shorts[int(which)%len(shorts)]
		place, o, p := s.copyOfPlace(), *s.objects[short], *s.pieces[short][0]
		var first, second error
		p.metas, p.Metas, first = s.packer.seal(metas)
		p.values, p.Values, second = s.packer.seal(values)
		if err := errors.Join(first, second); err != nil {
			t.Fatal(err)
		}
		place.data[o.Name()] = Encode(&o, append([]*Piece{&p}, s.pieces[short][1:]...))
		readAnyhow(t, place)
		readMoments(t, s, place, moment)
	})
}

// FuzzRenamed writes the pieces of an object under another name. Unlike in FuzzNames, the objects can be read.
func FuzzRenamed(f *testing.F) {
	s, shorts := steadySample(f)
	timeline := prefix(s.store, s.timeline)
	for i, short := range shorts {
		f.Add(uint8(i), uint8(7+i), strings.TrimPrefix(s.name(short), timeline), i%2 == 0)
	}
	f.Fuzz(func(t *testing.T, which, moment uint8, name string, keep bool) {
		o, ok := parseName(timeline + name)
		if !ok {
			return
		}
		place, short := s.copyOfPlace(), shorts[int(which)%len(shorts)]
		if !keep {
			delete(place.data, s.name(short))
		}
		place.data[o.Name()] = Encode(o, s.pieces[short])
		verdictOf(t, place, VerifyOptions{})
		readMoments(t, s, place, moment)
	})
}

// FuzzInflate checks that a block takes no more memory than its row in the table says, whatever its own header says.
func FuzzInflate(f *testing.F) {
	s, _ := steadySample(f)
	p := s.pieces["newest"][0]
	f.Add(p.metas, uint16(p.Metas.Decoded))
	f.Add(p.values, uint16(p.Values.Decoded))
	f.Add(s.packer.encoder.EncodeAll(bytes.Repeat([]byte("abc"), 20_000), nil), uint16(60_000))
	f.Add([]byte("\x28\xb5\x2f\xfd\x80\x00\x00\x00\x00\x80\x09\x00\x00a"), uint16(1)) // announces 2 GiB
	reference, err := zstd.NewReader(nil, zstd.WithDecoderMaxMemory(1<<20))
	s.must(err)
	defer reference.Close()
	f.Fuzz(func(t *testing.T, compressed []byte, size uint16) {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		got, err := inflate(s.objects["newest"], block{int64(len(compressed)), int64(size), xxhash.Sum64(compressed)}, compressed)
		runtime.ReadMemStats(&after)
		if n := after.TotalAlloc - before.TotalAlloc; n > 32<<20 {
			t.Errorf("a block of %d bytes took %d", size, n)
		}
		if want, refused := reference.DecodeAll(compressed, nil); refused == nil && len(want) == int(size) && (err != nil || !bytes.Equal(got, want)) {
			t.Errorf("got %q and error %v, want %q", got, err, want)
		}
	})
}
