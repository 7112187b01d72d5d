package top

import (
	"bytes"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
)

// FuzzChangingFields compares any two values. The result has fields or a note, and does not depend on the order of the values.
func FuzzChangingFields(f *testing.F) {
	field := func(number protowire.Number, content string) string {
		return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), content))
	}
	for _, encode := range []func(string) string{
		func(s string) string {
			return `{"metadata":{"managedFields":[{"time":"` + s + `"}]},"spec":{"ports":[{"n":1},{"name":"` + s + `"}]}}`
		},
		func(s string) string { return cborMagic + "\xa1\x44spec\xa2\x41n\x82\x01\xf6\x44name\x41" + s },
		func(s string) string {
			metadata := field(1, "name") + "\x38\x05" + field(11, field(1, "label")+field(2, s))
			return protobufMagic + field(1, field(2, "Lease")) + field(2, field(1, metadata)+field(2, field(1, s)))
		},
	} {
		f.Add([]byte(encode("a")), []byte(encode("b")))
	}
	f.Fuzz(func(t *testing.T, a, b []byte) {
		fields, note := changingFields(t.Context(), [][]byte{a, b}, nil)
		if (len(fields) == 0) == (note == "") || len(fields) > maxFields || len(fields) > 0 && bytes.Equal(a, b) {
			t.Errorf("got the fields %q and the note %q", fields, note)
		}
		if reversed, _ := changingFields(t.Context(), [][]byte{b, a}, nil); !slices.Equal(fields, reversed) {
			t.Errorf("got the fields %q, and %q in the other order", fields, reversed)
		}
	})
}
