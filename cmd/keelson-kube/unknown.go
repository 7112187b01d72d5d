package main

import (
	"bytes"
	"fmt"
	"strconv"

	"google.golang.org/protobuf/encoding/protowire"
	"k8s.io/apimachinery/pkg/runtime"
	"sigs.k8s.io/yaml"
)

// unknownFields returns YAML for the fields of a stored value that its decoded object lacks, or nil. Kubernetes' decoders drop such
// fields without a word, so they are found by encoding the object again.
func unknownFields(value []byte, object runtime.Object) ([]byte, error) {
	body, isProtobuf := bytes.CutPrefix(value, []byte("k8s\x00"))
	message, ok := object.(interface{ Marshal() ([]byte, error) })
	var stored runtime.Unknown
	if !isProtobuf || !ok || stored.Unmarshal(body) != nil {
		return nil, nil
	}
	known, err := message.Marshal()
	found := map[string]string{}
	if findDropped(stored.Raw, known, "", found); len(found) == 0 || err != nil {
		return nil, err
	}
	text, err := yaml.Marshal(map[string]any{"keelsonUnknownFields": found})
	return append([]byte("# The fields above leave out what keelson-kube does not know. That follows, by protobuf's field numbers.\n"), text...), err
}

// findDropped adds the fields that only the first message has to found. Kubernetes writes each empty string, so those say nothing.
func findDropped(stored, known []byte, path string, found map[string]string) {
	if bytes.Equal(stored, known) {
		return
	}
	kept := fieldsOf(known)
	for number, values := range fieldsOf(stored) {
		for i, v := range values {
			name := fmt.Sprint(path, number)
			if len(values) > 1 {
				name += fmt.Sprintf("[%d]", i)
			}
			content, isBytes := v.([]byte)
			switch {
			case i < len(kept[number]):
				other, _ := kept[number][i].([]byte)
				findDropped(content, other, name+".", found)
			case !isBytes:
				found[name] = fmt.Sprint(v)
			case len(content) > 0:
				found[name] = strconv.Quote(string(content))
			}
		}
	}
}

// fieldsOf returns the values of a message's fields: a uint64 for a varint, and else the bytes. It returns nil for any other data.
func fieldsOf(message []byte) map[protowire.Number][]any {
	fields := map[protowire.Number][]any{}
	for len(message) > 0 {
		number, kind, size := protowire.ConsumeField(message)
		if size < 0 {
			return nil
		}
		_, _, tagSize := protowire.ConsumeTag(message)
		encoded := message[tagSize:size]
		var value any = encoded
		switch kind {
		case protowire.VarintType:
			value, _ = protowire.ConsumeVarint(encoded)
		case protowire.BytesType:
			value, _ = protowire.ConsumeBytes(encoded)
		}
		fields[number] = append(fields[number], value)
		message = message[size:]
	}
	return fields
}
