package top

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/fxamacker/cbor/v2"
	"google.golang.org/protobuf/encoding/protowire"
)

const protobufMagic, cborMagic = "k8s\x00", "\xd9\xd9\xf7"

// wire encodes pairs of a field's number and its bytes.
func wire(pairs ...any) string {
	var b []byte
	for i := 0; i < len(pairs); i += 2 {
		b = protowire.AppendString(protowire.AppendTag(b, protowire.Number(pairs[i].(int)), protowire.BytesType), pairs[i+1].(string))
	}
	return string(b)
}

func kubeObject(kind string, fields ...any) string {
	return protobufMagic + wire(1, wire(1, "v1", 2, kind), 2, wire(fields...))
}

func TestChangingFields(t *testing.T) {
	format := func(f string) func(string) string { return func(v string) string { return fmt.Sprintf(f, v) } }
	configMap := func(v string) string {
		return kubeObject("ConfigMap", 1, wire(1, "name", 12, wire(1, "stamp", 2, v), 17, v), 2, wire(1, "same", 2, "x"), 2, wire(1, "n", 2, v))
	}
	asYAML := func(_ context.Context, v []byte) (string, error) { return fmt.Sprintf("spec:\n  deep: x%x\n", v), nil }
	failing := func(context.Context, []byte) (string, error) { return "", errors.New("unknown kind") }
	for _, c := range []struct {
		value  func(string) string
		decode Decoder
		want   string
	}{
		{format(`{"metadata":{"generation":%[1]s},"status":{"conditions":[{"type":"A","time":"%[1]s"}]}}`), nil, "status.conditions[].time"},
		{format(`{"metadata":{"managedFields":[{"k:{\"name\":\"%s\"}":{}}]}}`), nil, "metadata.managedFields"},
		{format(`{"n":1000000000000000000%s}`), nil, "n"},
		{format(`{"data":{"k%s":"x"}}`), nil, "data.k2, data.k1, data.k3"},
		{func(v string) string {
			b, _ := cbor.Marshal(map[cbor.ByteString]any{"spec": map[cbor.ByteString]any{"n": []byte(v), "same": 1}})
			return cborMagic + string(b)
		}, nil, "spec.n"},
		{configMap, nil, "data.n, metadata.annotations.stamp"},
		{configMap, failing, "data.n, metadata.annotations.stamp"},
		{func(v string) string { return "\x00k8s\x00CRC." + configMap(v) }, nil, "data.n, metadata.annotations.stamp"},
		{configMap, asYAML, "spec.deep"},
		{func(v string) string { return kubeObject("Pod", 2, "same", 3, v) }, nil, "status"},
		{func(v string) string { return kubeObject("Lease", 2, wire(1, "me", 4, v)) }, nil, "spec.renewTime"},
		{func(v string) string { return kubeObject("Novel", 2, v) }, nil, "(field 2)"},
		{format("k8s:enc:aescbc:v1:key:%s"), nil, "the value is encrypted"},
		{format("k8s\x00\xff%s"), nil, "the value is not an object with fields"},
		{format("text %s"), nil, "the value is not an object with fields"},
		{func(string) string { return "{}" }, nil, "the same value is written again"},
	} {
		fields, note := changingFields(t.Context(), [][]byte{[]byte(c.value("3")), []byte(c.value("2")), []byte(c.value("1"))}, c.decode)
		if got := joinNames(fields) + note; got != c.want {
			t.Errorf("%q: got %q, want %q", c.value("1"), got, c.want)
		}
	}
}
