package kube

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

type entry struct {
	manager string
	unix    int64
}

func (e entry) time() string { return time.Unix(e.unix, 0).UTC().Format(time.RFC3339) }

func field(number protowire.Number, content string) string {
	return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), content))
}

func asProtobuf(entries []entry) string {
	metadata := field(1, "name") + "\x38\x05" // the generation is a number
	for _, e := range entries {
		metadata += field(17, field(1, e.manager)+field(2, "Update")+field(4, string(protowire.AppendVarint([]byte{8}, uint64(e.unix)))+"\x10\x00"))
	}
	return "k8s\x00" + field(1, field(2, "ConfigMap")) + field(2, field(1, metadata)+field(2, "data"))
}

// asJSON has decoys: the words that are looked for, in values and in other places.
func asJSON(entries []entry) string {
	var list []string
	for _, e := range entries {
		list = append(list, fmt.Sprintf(`{"fieldsV1":{"manager":"decoy"},"manager":%q,"time":%q}`, e.manager, e.time()))
	}
	return `{"a":"metadata","b":"\"}\\","data":{"metadata":{"managedFields":[{"manager":"decoy"}]}},"n":1.5, "metadata": {"generation":3,"managedFields":[` +
		strings.Join(list, ",") + `]},"spec":null}`
}

func asCBOR(entries []entry) string {
	s := func(text string) string { return string([]byte{0x58, byte(len(text))}) + text }
	list := string([]byte{0x80 + byte(len(entries))})
	for _, e := range entries {
		list += "\xa3" + s("time") + s(e.time()) + s("fieldsV1") + "\xa1" + s("manager") + "\xa0" + "\x67manager" + s(e.manager)
	}
	return "\xd9\xd9\xf7\xa3" + s("n") + "\xfb12345678" + s("list") + "\x82\x19\x01\x02\xf6" + s("metadata") + "\xa1" + s("managedFields") + list
}

var encodings = map[string]func([]entry) string{
	"protobuf": asProtobuf, "JSON": asJSON, "CBOR": asCBOR,
	"compressed": func(e []entry) string { return deflated(asProtobuf(e)) },
}

func TestLatest(t *testing.T) {
	for want, entries := range map[string][]entry{
		" 0 false":     nil,
		"b 2000 false": {{"a", 1000}, {"b", 2000}, {"c", 1500}},
		"c 2000 true":  {{"a", 2000}, {"b", 1000}, {"c", 2000}},
		"a 2000 false": {{"a", 2000}, {"a", 2000}},
		"c 3000 false": {{"a", 2000}, {"b", 2000}, {"c", 3000}},
	} {
		for name, encode := range encodings {
			e, ok := LatestManager([]byte(encode(entries)))
			if got := fmt.Sprintf("%s %d %v", e.Manager, e.Unix, e.Tied); got != want || ok != (entries != nil) {
				t.Errorf("%s of %v: got %q, %v, want %q", name, entries, got, ok, want)
			}
		}
	}
}

func TestLatestStopsReading(t *testing.T) {
	late := `{"data":"` + strings.Repeat("x", maxScan) + `",` + asJSON([]entry{{"a", 1}})[1:]
	for _, value := range []string{late, strings.Repeat("{", 1<<20), cborMagic + strings.Repeat("\x81", 1<<20), "k8s\x00" + strings.Repeat("\x0b", 1<<20)} {
		if e, ok := LatestManager([]byte(value)); ok {
			t.Errorf("%.20q has the manager %q", value, e.Manager)
		}
	}
}

// FuzzLatest checks that no value makes the commit loop panic.
func FuzzLatest(f *testing.F) {
	for _, encode := range encodings {
		f.Add([]byte(encode([]entry{{"a", 1000}, {"b", 2000}})))
	}
	f.Fuzz(func(t *testing.T, value []byte) {
		for n := range min(len(value), 1000) + 1 {
			if e, ok := LatestManager(value[:len(value)-n]); ok && !hasPrefix(value, frameMagic) && !strings.Contains(string(value), string(e.Manager)) {
				t.Errorf("%q is not in the value", e.Manager)
			}
		}
	})
}
