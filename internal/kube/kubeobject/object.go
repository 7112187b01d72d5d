package kubeobject

import (
	"bytes"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/keelson-io/keelson/internal/kube/keyspace"
)

// Form is the encoding of a value, as its first bytes tell it.
type Form int

// The forms of a value.
const (
	Other Form = iota
	Protobuf
	JSON
	CBOR
	// Opaque is an object that cannot be read. It is encrypted, or compressed in an unknown way.
	Opaque
	// Dense is an object that is compressed too well for Peek.
	Dense
)

const (
	protobufMagic  = "k8s\x00"
	encryptedMagic = "k8s:enc:"
	cborMagic      = "\xd9\xd9\xf7"
)

func hasPrefix(value []byte, magic string) bool {
	return len(value) >= len(magic) && string(value[:len(magic)]) == magic
}

// PlainProtobuf reports whether a value is protobuf, and neither compressed nor encrypted.
func PlainProtobuf(value []byte) bool { return hasPrefix(value, protobufMagic) }

// Encrypted reports whether the API server has encrypted a value.
func Encrypted(value []byte) bool { return hasPrefix(value, encryptedMagic) }

// NeedsOwnRevision reports whether a write may be that of a Kubernetes object. The value is nil for a deletion.
//
// Such a write must not share its revision with another. kube-apiserver resumes a watch after the revision of the last event that a
// client has got, so the client would miss the other keys of that revision.
func NeedsOwnRevision(key, value []byte) bool {
	_, hasLayout := keyspace.Parse(string(key))
	return hasLayout || PlainProtobuf(value) || Encrypted(value) || hasPrefix(value, frameMagic)
}

// Encryption returns the provider, the version and the key's name of an encrypted value, as in "aescbc:v1:key1".
// It returns "" for other values.
func Encryption(value []byte) string {
	if !Encrypted(value) {
		return ""
	}
	parts := bytes.SplitN(value[len(encryptedMagic):], []byte(":"), 4)
	return string(bytes.Join(parts[:min(len(parts), 3)], []byte(":")))
}

// Object is a stored value, ready to be read.
type Object struct {
	Form Form
	// Plain is the value as it would be stored without compression. It is nil if the form is Opaque or Dense.
	Plain []byte

	body   []byte // Plain without its magic
	syntax syntax // of JSON and CBOR
}

// Open finds the form of a value. It inflates a compressed value, and does not copy any other.
func Open(value []byte) Object { return open(value, maxInflated) }

// Peek is like Open, for the path of a write. It leaves a Dense value unread, so that a small request cannot hold up the commit loop.
func Peek(value []byte) Object {
	if size, _ := frameBody(value); size <= maxInflated && int64(size) > max(alwaysInflated, maxRatio*int64(len(value))) {
		return Object{Form: Dense}
	}
	return Open(value)
}

func open(value []byte, limit uint64) Object {
	if hasPrefix(value, frameMagic) {
		if value = unframe(value, limit); value == nil {
			return Object{Form: Opaque}
		}
	}
	switch {
	case hasPrefix(value, protobufMagic):
		return Object{Form: Protobuf, Plain: value, body: value[len(protobufMagic):]}
	case hasPrefix(value, "{"):
		return Object{Form: JSON, Plain: value, body: value, syntax: jsonSyntax{}}
	case hasPrefix(value, cborMagic):
		return Object{Form: CBOR, Plain: value, body: value[len(cborMagic):], syntax: cborSyntax{}}
	case Encrypted(value):
		return Object{Form: Opaque}
	}
	return Object{Plain: value}
}

// item returns the nested member at path, of an object in JSON or CBOR.
func (o Object) item(path ...string) []byte {
	item := o.body
	for _, key := range path {
		item = member(o.syntax, item, key)
	}
	return item
}

// Kind returns the object's kind, or "".
func (o Object) Kind() string {
	switch o.Form {
	case Protobuf:
		return string(firstField(o.body, fieldTypeMeta, fieldKind))
	case JSON, CBOR:
		return string(o.syntax.text(o.item("kind")))
	}
	return ""
}

// maxHolder is the longest holder that LeaseHolder returns.
const maxHolder = 1024

// LeaseHolder returns the holder of a Lease. It returns "" if there is none, or if the value is no readable Lease.
func (o Object) LeaseHolder() string {
	var name []byte
	switch {
	case o.Kind() != "Lease":
	case o.Form == Protobuf:
		name = firstField(o.body, fieldRaw, fieldSpec, fieldHolderIdentity)
	default:
		name = o.syntax.text(o.item("spec", "holderIdentity"))
	}
	if len(name) > maxHolder {
		return ""
	}
	return string(name)
}

// OfKubernetes reports whether the value looks like one that the API server has written.
func (o Object) OfKubernetes() bool { return o.Form == Opaque || o.Form == Dense || o.Kind() != "" }

// Deleting reports whether the object is on its way out. It then has a deletionTimestamp, or is a pod that is marked for eviction.
func (o Object) Deleting() bool { return o.HasDeletionTimestamp() || o.evicted() }

// HasDeletionTimestamp reports whether the deletion of the object has begun. Kubernetes never takes that back.
func (o Object) HasDeletionTimestamp() bool {
	const name = "deletionTimestamp"
	switch o.Form {
	case Protobuf:
		return firstField(o.body, fieldRaw, fieldMetadata, fieldDeletionTimestamp) != nil
	case JSON, CBOR: // the search keeps most values from being parsed
		return bytes.Contains(o.body, []byte(name)) && len(o.syntax.text(o.item("metadata", name))) > 0
	}
	return false
}

// UID returns what tells the object from others that have had its name, or "" if that cannot be read.
func (o Object) UID() string {
	switch o.Form {
	case Protobuf:
		return string(firstField(o.body, fieldRaw, fieldMetadata, fieldUID))
	case JSON, CBOR:
		return string(o.syntax.text(o.item("metadata", "uid")))
	}
	return ""
}

// evicted looks for the condition that a drain, a preemption and the collector of orphaned pods add before they delete a pod.
func (o Object) evicted() (found bool) {
	const name = "DisruptionTarget"
	if !bytes.Contains(o.body, []byte(name)) || o.Kind() != "Pod" {
		return false
	}
	if o.Form == Protobuf {
		eachField(firstField(o.body, fieldRaw, fieldStatus), fieldConditions, func(condition []byte) bool {
			found = string(firstField(condition, fieldConditionType)) == name
			return !found
		})
		return found
	}
	entries := 0
	o.syntax.children(o.item("status", "conditions"), func(condition []byte) bool {
		found = string(o.syntax.text(member(o.syntax, condition, "type"))) == name
		entries++
		return !found && entries < maxEntries
	})
	return found
}

// Header returns the API version, kind, names and UID of an object in protobuf, and the object's length without its envelope.
// It returns nil for any other value.
func (o Object) Header() (fields map[string]any, size int) {
	if o.Form != Protobuf || o.Kind() == "" {
		return nil, 0
	}
	raw, names := firstField(o.body, fieldRaw), map[string]any{}
	for name, number := range map[string]protowire.Number{"name": 1, "generateName": 2, "namespace": 3, "uid": fieldUID} {
		if v := firstField(raw, fieldMetadata, number); len(v) > 0 && utf8.Valid(v) {
			names[name] = string(v)
		}
	}
	version := string(firstField(o.body, fieldTypeMeta, fieldAPIVersion))
	return map[string]any{"apiVersion": version, "kind": o.Kind(), "metadata": names}, len(raw)
}
