package display

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"unicode/utf8"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/kube/kubeobject"
)

// Show formats a value for a terminal. JSON objects and objects of Kubernetes become YAML.
func (d *Decoder) Show(ctx context.Context, value []byte) string {
	if text, ok := d.Object(ctx, value); ok {
		return printable.Escape(text)
	}
	return raw(value)
}

// Object returns value as YAML, or false if value is neither a JSON object nor a readable object of Kubernetes.
func (d *Decoder) Object(ctx context.Context, value []byte) (string, bool) {
	switch o := kubeobject.Open(value); {
	case o.Form == kubeobject.Protobuf:
		if text, err := d.Decode(ctx, o.Plain); err == nil {
			return text, true
		}
		return envelope(o)
	case o.Form == kubeobject.CBOR:
		fields := o.Fields()
		text, err := yaml.Marshal(fields)
		return string(text), fields != nil && err == nil
	case IsObject(o.Plain):
		text, err := yaml.JSONToYAML(o.Plain)
		return string(text), err == nil
	}
	return "", false
}

// IsObject reports whether value is a JSON object.
func IsObject(value []byte) bool {
	return len(value) > 0 && value[0] == '{' && utf8.Valid(value) && json.Valid(value)
}

// envelope formats the fields that all Kubernetes protobuf objects share: API version, kind, names and UID.
func envelope(o kubeobject.Object) (string, bool) {
	header, size := o.Header()
	if header == nil {
		return "", false
	}
	text, err := yaml.Marshal(header)
	return fmt.Sprintf("%s# The rest is not shown: %d bytes of protobuf, which %s decodes if it is in keelson's directory or in PATH.\n", text, size, decoderName), err == nil
}

// rawShown limits how many bytes of a binary value are printed.
const rawShown = 64

// raw formats a value that is not an object.
func raw(value []byte) string {
	switch text := string(value); {
	case len(value) == 0:
		return ""
	case kubeobject.Encrypted(value):
		return fmt.Sprintf("# %d bytes, encrypted by kube-apiserver (%s)\n", len(value), printable.Name(kubeobject.Encryption(value)))
	case printable.IsText(text):
		return strings.TrimSuffix(text, "\n") + "\n"
	case len(value) > rawShown:
		return fmt.Sprintf("# %d bytes: %x…\n", len(value), value[:rawShown])
	}
	return fmt.Sprintf("# %s: %x\n", units.Count(len(value), "byte"), value)
}
