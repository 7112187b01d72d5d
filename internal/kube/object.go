package kube

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"io"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
)

// This file reads the values that kube-apiserver stores: protobuf, JSON and CBOR, each of them plain, compressed or encrypted. No other
// package knows these forms. It must not import Kubernetes' libraries.
//
//   - Any client can store any value. A malformed value causes no panic: it lacks the field that was asked for.
//   - The commit loop reads values. So the work after Peek is linear in the stored length, and Work estimates that of Latest.
//
// The package has no state, and never modifies a value.

// Form is the encoding of a value, as its first bytes tell it.
type Form int

// The forms of a value.
const (
	OtherForm Form = iota
	Protobuf
	JSON
	CBOR
	// OpaqueForm is an object that cannot be read. It is encrypted, or compressed in an unknown way.
	OpaqueForm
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
	_, hasLayout := ParseKey(string(key))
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

// OpenObject finds the form of a value. It inflates a compressed value, and does not copy any other.
func OpenObject(value []byte) Object { return open(value, maxInflated) }

// PeekObject is like Open, for the path of a write. It leaves a Dense value unread, so that a small request cannot hold up the commit loop.
func PeekObject(value []byte) Object {
	if size, _ := frameBody(value); size <= maxInflated && int64(size) > max(alwaysInflated, maxRatio*int64(len(value))) {
		return Object{Form: Dense}
	}
	return OpenObject(value)
}

func open(value []byte, limit uint64) Object {
	if hasPrefix(value, frameMagic) {
		if value = unframe(value, limit); value == nil {
			return Object{Form: OpaqueForm}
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
		return Object{Form: OpaqueForm}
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
func (o Object) OfKubernetes() bool { return o.Form == OpaqueForm || o.Form == Dense || o.Kind() != "" }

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

// With --storage-compression-config, Kubernetes 1.38 stores an object in a frame (k8s.io/apiserver/pkg/storage/value/compression):
//
//	"\x00k8s" | 0 | CRC32C | the object
//	"\x00k8s" | 1 | CRC32C | the object's length, as a varint | the object, in raw DEFLATE
//
// The checksum is left to the API server.
const (
	frameMagic    = "\x00k8s"
	storedMagic   = frameMagic + "\x00"
	deflatedMagic = frameMagic + "\x01"
	frameHeader   = len(storedMagic) + 4

	// maxInflated is the most that a length of three bytes can say. Kubernetes writes no longer one.
	maxInflated = 1<<21 - 1
	// PeekObject inflates an object of up to alwaysInflated bytes, or of up to maxRatio times its stored size.
	alwaysInflated, maxRatio = 32 << 10, 16
	// maxOverhead is more than DEFLATE adds to maxInflated bytes that it cannot compress.
	maxOverhead = 1 << 10
	// inflaterSize is about the memory that each inflation sets up.
	inflaterSize = 40 << 10
)

// frameBody returns the length of the object in a frame, and its stored bytes. It returns 0 and nil for an unknown or malformed frame.
func frameBody(frame []byte) (size uint64, body []byte) {
	body = frame[min(frameHeader, len(frame)):]
	if hasPrefix(frame, storedMagic) {
		return uint64(len(body)), body
	}
	if size, n := binary.Uvarint(body); n > 0 && hasPrefix(frame, deflatedMagic) {
		return size, body[n:]
	}
	return 0, nil
}

// unframe returns the object in a frame. It returns nil if it cannot, or if it would have to inflate more than limit bytes.
func unframe(frame []byte, limit uint64) []byte {
	size, body := frameBody(frame)
	if hasPrefix(frame, storedMagic) {
		return body
	}
	if size == 0 || size > limit {
		return nil
	}
	body = body[:min(len(body), int(size)+maxOverhead)] // empty blocks take time, and do not count toward the size
	object := make([]byte, size)
	if _, err := io.ReadFull(flate.NewReader(bytes.NewReader(body)), object); err != nil {
		return nil
	}
	return object
}

// ManagedEntry is an element of metadata.managedFields.
type ManagedEntry struct {
	// Manager is a part of the value, unless that is compressed. JSON's escapes are left as they are.
	Manager []byte
	// Unix is the entry's time in seconds, or 0.
	Unix int64
	// Tied is set if another manager has the same time.
	Tied bool
}

const (
	// maxScan is the length of the part of JSON or CBOR in which the metadata must end. Latest inflates no larger object.
	maxScan = 256 << 10
	// maxEntries limits the entries that are read of managedFields, and of conditions in JSON or CBOR.
	maxEntries = 64
)

// LatestManagerWork estimates the cost of Latest, in bytes that are looked at.
func LatestManagerWork(value []byte) int {
	switch {
	case hasPrefix(value, frameMagic):
		size, _ := frameBody(value)
		return inflaterSize + int(min(size, maxScan))*4
	case hasPrefix(value, protobufMagic):
		return min(len(value), maxScan) / 8 // most bytes are skipped
	case hasPrefix(value, "{"), hasPrefix(value, cborMagic):
		return min(len(value), maxScan) * 2
	}
	return 0
}

// LatestManager returns the entry of managedFields with the latest time. Of several such entries it returns the last one.
func LatestManager(value []byte) (latest ManagedEntry, ok bool) {
	entries := 0
	add := func(manager []byte, unix int64) bool {
		switch {
		case len(manager) == 0:
		case !ok || unix > latest.Unix:
			latest, ok = ManagedEntry{Manager: manager, Unix: unix}, true
		case unix == latest.Unix:
			latest.Manager, latest.Tied = manager, latest.Tied || !bytes.Equal(manager, latest.Manager)
		}
		entries++
		return entries < maxEntries
	}
	switch o := open(value, maxScan); o.Form {
	case Protobuf:
		protobufEntries(o.body, add)
	case JSON, CBOR:
		treeEntries(o.syntax, o.body[:min(len(o.body), maxScan)], add)
	}
	return latest, ok
}

func protobufEntries(envelope []byte, add func(manager []byte, unix int64) bool) {
	metadata := firstField(envelope, fieldRaw, fieldMetadata)
	eachField(metadata, fieldManagedFields, func(entry []byte) bool {
		var seconds uint64
		if t := firstField(entry, fieldTime); len(t) > 0 && uint64(t[0]) == protowire.EncodeTag(fieldSeconds, protowire.VarintType) {
			seconds, _ = protowire.ConsumeVarint(t[1:])
		}
		return add(firstField(entry, fieldManager), int64(seconds))
	})
}

func treeEntries(s syntax, object []byte, add func(manager []byte, unix int64) bool) {
	s.children(member(s, member(s, object, "metadata"), "managedFields"), func(entry []byte) bool {
		var t time.Time
		unix := int64(0)
		if text := s.text(member(s, entry, "time")); len(text) <= len(time.RFC3339Nano) && t.UnmarshalText(text) == nil {
			unix = t.Unix()
		}
		return add(s.text(member(s, entry, "manager")), unix)
	})
}
