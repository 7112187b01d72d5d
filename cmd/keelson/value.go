package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/internal/base/units"
)

// The prefixes that kube-apiserver puts before protobuf values and encrypted values.
const (
	kubeMagic = "k8s\x00"
	encrypted = "k8s:enc:"
)

// show formats a value for a terminal. JSON objects and Kubernetes protobuf objects become YAML.
func (d *decoder) show(ctx context.Context, value []byte) string {
	if text, ok := d.object(ctx, value); ok {
		return escapeControls(text)
	}
	return raw(value)
}

// object returns value as YAML, or false if value is neither a JSON object nor a Kubernetes protobuf object.
func (d *decoder) object(ctx context.Context, value []byte) (string, bool) {
	switch {
	case bytes.HasPrefix(value, []byte(kubeMagic)):
		if text, err := d.decode(ctx, value); err == nil {
			return text, true
		}
		return envelope(value)
	case isObject(value):
		text, err := yaml.JSONToYAML(value)
		return string(text), err == nil
	}
	return "", false
}

// isObject reports whether value is a JSON object.
func isObject(value []byte) bool {
	return len(value) > 0 && value[0] == '{' && utf8.Valid(value) && json.Valid(value)
}

// envelope formats the fields that all Kubernetes protobuf objects share: API version, kind, names and UID.
func envelope(value []byte) (string, bool) {
	body := value[len(kubeMagic):]
	meta, ok := field(body, 1)
	if !ok {
		return "", false
	}
	version, _ := field(meta, 1)
	kind, ok := field(meta, 2)
	if !ok {
		return "", false
	}
	object, _ := field(body, 2)
	names := map[string]any{}
	if om, ok := field(object, 1); ok {
		for name, number := range map[string]protowire.Number{"name": 1, "generateName": 2, "namespace": 3, "uid": 5} {
			if v, ok := field(om, number); ok && len(v) > 0 && utf8.Valid(v) {
				names[name] = string(v)
			}
		}
	}
	text, err := yaml.Marshal(map[string]any{"apiVersion": string(version), "kind": string(kind), "metadata": names})
	return fmt.Sprintf("%s# The rest is not shown: %d bytes of protobuf, which %s decodes if it is beside keelson or in PATH.\n", text, len(object), decoderName), err == nil
}

// field finds a protobuf field by number. The wire type must be "bytes". If the field is repeated, the last value wins.
func field(message []byte, number protowire.Number) (value []byte, ok bool) {
	for len(message) > 0 {
		num, kind, n := protowire.ConsumeTag(message)
		if n < 0 {
			return nil, false
		}
		message = message[n:]
		if n = protowire.ConsumeFieldValue(num, kind, message); n < 0 {
			return nil, false
		}
		if num == number && kind == protowire.BytesType {
			value, _ = protowire.ConsumeBytes(message)
			ok = true
		}
		message = message[n:]
	}
	return value, ok
}

// rawShown limits how many bytes of a binary value are printed.
const rawShown = 64

// raw formats a value that is not an object.
func raw(value []byte) string {
	switch text := string(value); {
	case len(value) == 0:
		return ""
	case strings.HasPrefix(text, encrypted):
		name := text[len(encrypted):]
		if parts := strings.SplitN(name, ":", 4); len(parts) == 4 {
			name = strings.Join(parts[:3], ":")
		}
		return fmt.Sprintf("# %d bytes, encrypted by kube-apiserver (%s)\n", len(value), printable(name))
	case printableText(text):
		return strings.TrimSuffix(text, "\n") + "\n"
	case len(value) > rawShown:
		return fmt.Sprintf("# %d bytes: %x…\n", len(value), value[:rawShown])
	}
	return fmt.Sprintf("# %s: %x\n", units.Count(len(value), "byte"), value)
}
