package integrity

import (
	"hash/crc32"
	"testing"
)

// TestFormat pins the stored format, with the bytes that the comments describe.
func TestFormat(t *testing.T) {
	crc := func(s string) Sums { return Sums(crc32.Checksum([]byte(s), crc32.MakeTable(crc32.Castagnoli))) }
	const position = "\x02\x01\x00\x00\x00\x00\x00\x00"
	want := crc(position+"\x07\x03endmeta")<<32 | crc(position+"value")
	if got := SumsOf(0x0102, 7, []byte("end"), []byte("meta"), []byte("value")); got != want {
		t.Errorf("got %x, want %x", got, want)
	}
	if got, want := SumOfNumbers(0x0102, 0x0102), crc(position+position); Sums(got) != want {
		t.Errorf("got %x, want %x", got, want)
	}
}

func TestEachPartCounts(t *testing.T) {
	closing, meta, value := []byte("ab"), []byte("cd"), []byte("ef")
	s := SumsOf(5, 1, closing, meta, value)
	if !s.MetaOK(5, 1, closing, meta) || !s.ValueOK(5, value) {
		t.Fatal("a sound entry does not pass")
	}
	for name, passes := range map[string]bool{
		"the meta's position":  s.MetaOK(6, 1, closing, meta),
		"the kind":             s.MetaOK(5, 2, closing, meta),
		"the closing":          s.MetaOK(5, 1, []byte("aa"), meta),
		"the closing's length": s.MetaOK(5, 1, []byte("abc"), []byte("d")),
		"the meta":             s.MetaOK(5, 1, closing, []byte("cc")),
		"the value's position": s.ValueOK(6, value),
		"the value":            s.ValueOK(5, []byte("ee")),
		"zeros":                Sums(0).ValueOK(5, nil),
	} {
		if passes {
			t.Errorf("a change of %s passes", name)
		}
	}
}
