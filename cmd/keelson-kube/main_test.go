package main

import (
	"bytes"
	"encoding/binary"
	"slices"
	"strings"
	"testing"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
)

// TestServe sends a valid object, an invalid value, and the object again.
func TestServe(t *testing.T) {
	d := newDecoder()
	s := protobuf.NewSerializer(d.scheme, d.scheme)
	object := &core.ConfigMap{
		TypeMeta:   meta.TypeMeta{APIVersion: "v1", Kind: "ConfigMap"},
		ObjectMeta: meta.ObjectMeta{Name: "n", Namespace: "ns"}, Data: map[string]string{"a": "b"},
	}
	var value bytes.Buffer
	if err := s.Encode(object, &value); err != nil {
		t.Fatal(err)
	}
	if !bytes.HasPrefix(value.Bytes(), []byte("k8s\x00")) {
		t.Fatalf("encoded value = %q, want Kubernetes' protobuf prefix", value.Bytes())
	}
	var in, out bytes.Buffer
	for _, v := range [][]byte{value.Bytes(), []byte("k8s\x00nothing"), value.Bytes()} {
		in.Write(binary.BigEndian.AppendUint32(nil, uint32(len(v))))
		in.Write(v)
	}
	if err := serve(&in, &out); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		status, _ := out.ReadByte()
		text, err := read(&out)
		if err != nil {
			t.Fatal(err)
		}
		if i == 1 {
			if status != 1 || len(text) == 0 {
				t.Errorf("got status %d, %q; want status 1 and a message", status, text)
			}
			continue
		}
		for _, want := range []string{"apiVersion: v1\n", "kind: ConfigMap\n", "  name: \"n\"\n", "  namespace: ns\n", "data:\n  a: b\n"} {
			if status != 0 || !strings.Contains(string(text), want) {
				t.Errorf("answered %d %q, want %q in it", status, text, want)
			}
		}
	}
}

func TestCutInput(t *testing.T) {
	for _, input := range []string{"\x00\x00", "\x00\x00\x00\x02", "\x00\x00\x00\x02a"} {
		if err := serve(strings.NewReader(input), new(bytes.Buffer)); err == nil {
			t.Errorf("%q: got no error", input)
		}
	}
}

// Another release of Kubernetes may store fields that these types lack.
func TestUnknownFields(t *testing.T) {
	known, err := (&core.Pod{Spec: core.PodSpec{Containers: []core.Container{{Name: "web"}}}}).Marshal()
	if err != nil {
		t.Fatal(err)
	}
	const (
		unknown      = "\xa2\x38\x03new" // the field 900
		unknownFalse = "\xa0\x38\x00"
		clusterName  = "\x7a\x00" // Kubernetes wrote it until 1.24
	)
	for more, leavesOut := range map[string]bool{
		"": false, clusterName: false, unknown: true, unknownFalse: true, clusterName + unknownFalse: true,
	} {
		end := 2 + int(known[1]) // of the metadata, which is the first field
		raw := slices.Insert(slices.Clone(known), end, []byte(more)...)
		raw[1] += byte(len(more))
		stored := runtime.Unknown{TypeMeta: runtime.TypeMeta{APIVersion: "v1", Kind: "Pod"}, Raw: raw}
		encoded, err := stored.Marshal()
		if err != nil {
			t.Fatal(err)
		}
		text, err := newDecoder().yaml(append([]byte("k8s\x00"), encoded...))
		if err != nil || !bytes.Contains(text, []byte("name: web")) || bytes.Contains(text, []byte("\nkeelsonLeftOut: ")) != leavesOut {
			t.Errorf("with %q the object is shown as\n%s%v", more, text, err)
		}
	}
}
