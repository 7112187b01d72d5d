package kubeobject

import (
	"bytes"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// Entry is an element of metadata.managedFields.
type Entry struct {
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

// Work estimates the cost of Latest, in bytes that are looked at.
func Work(value []byte) int {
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

// Latest returns the entry of managedFields with the latest time. Of several such entries it returns the last one.
func Latest(value []byte) (latest Entry, ok bool) {
	entries := 0
	add := func(manager []byte, unix int64) bool {
		switch {
		case len(manager) == 0:
		case !ok || unix > latest.Unix:
			latest, ok = Entry{Manager: manager, Unix: unix}, true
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
