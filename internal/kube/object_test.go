package kube

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"encoding/json"
	"strings"
	"testing"

	"github.com/fxamacker/cbor/v2"
)

func deflated(object string) string {
	b := bytes.NewBuffer(binary.AppendUvarint([]byte("\x00k8s\x01CRC."), uint64(len(object))))
	w, _ := flate.NewWriter(b, flate.BestSpeed)
	w.Write([]byte(object))
	w.Close()
	return b.String()
}

// inCBOR encodes as Kubernetes does. Short keys come first, so the spec precedes the metadata.
func inCBOR(object any) string {
	mode, _ := cbor.EncOptions{Sort: cbor.SortBytewiseLexical, String: cbor.StringToByteString, ShortestFloat: cbor.ShortestFloat16}.EncMode()
	b, _ := mode.Marshal(object)
	return cborMagic + string(b)
}

func TestDeleting(t *testing.T) {
	pod := func(fields string) string { return protobufMagic + field(1, field(2, "Pod")) + field(2, fields) }
	objects := map[string]bool{
		pod(field(1, field(9, "\x08\x01"))):                                               true,
		pod(field(2, field(9, "DisruptionTarget"))):                                       false,
		pod(field(3, field(2, field(1, "Ready"))+field(2, field(1, "DisruptionTarget")))): true,
	}
	for fields, want := range map[string]bool{
		`"spec":"` + strings.Repeat("x", 2*maxScan) + `","metadata":{"deletionTimestamp":"now"}`: true,
		`"metadata":{"deletionTimestamp":null}`:                                                  false,
		`"spec":{"metadata":{"deletionTimestamp":"DisruptionTarget"}}`:                           false,
		`"status":{"conditions":[{"type":"DisruptionTarget"},{"type":"Ready"}]}`:                 true,
	} {
		text := `{"kind":"Pod",` + fields + "}"
		objects[text] = want
		objects[inCBOR(OpenObject([]byte(text)).Fields())] = want
	}
	for object, want := range objects {
		for _, value := range []string{object, deflated(object), "\x00k8s\x00CRC." + object} {
			if o := OpenObject([]byte(value)); o.Deleting() != want || o.Kind() != "Pod" || string(o.Plain) != object {
				t.Errorf("%.80q: got the kind %q and deleting = %v, want %v", value, o.Kind(), o.Deleting(), want)
			}
		}
	}
}

func TestUID(t *testing.T) {
	const text = `{"kind":"Pod","spec":{"uid":"other"},"metadata":{"ownerReferences":[{"uid":"owner"}],"uid":"own"}}`
	for value, want := range map[string]string{
		text: "own", deflated(text): "own", inCBOR(OpenObject([]byte(text)).Fields()): "own",
		protobufMagic + field(1, field(2, "Pod")) + field(2, field(1, field(1, "name")+field(5, "own"))): "own",
		"k8s:enc:kms:v2:name:" + text: "", "{}": "", "": "",
	} {
		if got := OpenObject([]byte(value)).UID(); got != want {
			t.Errorf("%q has the UID %q, want %q", value, got, want)
		}
	}
}

func TestOpaque(t *testing.T) {
	for _, value := range []string{
		"k8s:enc:kms:v2:name:{}", "\x00k8s", "\x00k8s\x02CRC.{}", deflated(asJSON(nil))[:20], deflated(strings.Repeat("{", maxInflated+1)),
	} {
		if got := OpenObject([]byte(value)).Form; got != OpaqueForm {
			t.Errorf("%.40q has the form %d", value, got)
		}
	}
}

// TestWorkIsBounded checks that the work after Peek is linear in the stored length.
// Each value has a mark of deletion in a place that would be costly to reach.
func TestWorkIsBounded(t *testing.T) {
	const mark = `"metadata":{"deletionTimestamp":"now"}}`
	frame, emptyBlock := deflated("{"+mark), "\x00\x00\x00\xff\xff"
	for name, value := range map[string]string{
		"dense":           deflated(`{"a":"` + strings.Repeat("x", 2e6) + `",` + mark),
		"empty blocks":    frame[:frameHeader+1] + strings.Repeat(emptyBlock, 1000) + frame[frameHeader+1:],
		"many members":    "{" + strings.Repeat(`"":0,`, maxFields) + mark,
		"many conditions": `{"kind":"Pod","status":{"conditions":[` + strings.Repeat("0,", maxEntries) + `{"type":"DisruptionTarget"}]}}`,
	} {
		if PeekObject([]byte(value)).Deleting() {
			t.Errorf("%s: the value was read to its end", name)
		}
	}
}

func TestFieldsOfCBOR(t *testing.T) {
	object := map[string]any{"a": []any{0, -300, int64(1) << 62, -1.5, 0x1p-24, 100000.5, 0.1, true, false, nil, "text", []any{}, map[string]any{}}}
	want, _ := json.Marshal(object)
	if got, err := json.Marshal(OpenObject([]byte(inCBOR(object))).Fields()); !bytes.Equal(got, want) {
		t.Errorf("got %s and error %v, want %s", got, err, want)
	}
}

// FuzzOpen checks that a malformed value causes no panic.
func FuzzOpen(f *testing.F) {
	for _, encode := range encodings {
		f.Add([]byte(encode([]entry{{"deletionTimestamp DisruptionTarget", 1}})))
	}
	f.Fuzz(func(_ *testing.T, value []byte) {
		for n := range min(len(value), 300) + 1 {
			o := OpenObject(value[:len(value)-n])
			o.Deleting()
			o.Header()
			o.Fields()
		}
	})
}

func TestLeaseHolder(t *testing.T) {
	const lease = `{"kind":"Lease","metadata":{"holderIdentity":"no"},"spec":{"holderIdentity":"a"}}`
	inProtobuf := func(kind string) string {
		return protobufMagic + field(1, field(2, kind)) + field(2, field(1, field(1, "no"))+field(2, field(1, "a")))
	}
	for want, values := range map[string][]string{
		"a": {lease, deflated(lease), inCBOR(OpenObject([]byte(lease)).Fields()), inProtobuf("Lease")},
		"":  {"", inProtobuf("Pod"), encryptedMagic + lease, `{"kind":"Lease","spec":{"holderIdentity":null}}`},
	} {
		for _, value := range values {
			if got := PeekObject([]byte(value)).LeaseHolder(); got != want {
				t.Errorf("%q has the holder %q, want %q", value, got, want)
			}
		}
	}
}
