package mvcc

import (
	"encoding/binary"

	"google.golang.org/protobuf/encoding/protowire"
)

// Field tags of mvccpb.KeyValue, wire types included.
const (
	tagKey    = 1<<3 | 2
	tagCreate = 2<<3 | 0
	tagMod    = 3<<3 | 0
	tagCount  = 4<<3 | 0
	tagValue  = 5<<3 | 2
	tagLease  = 6<<3 | 0
)

// AppendKeyValue appends a KeyValue in protobuf encoding. Fields are in numeric order, and zero fields are omitted.
func AppendKeyValue(buf []byte, key string, v *Version, value []byte) []byte {
	return appendField(append(appendBeforeValue(buf, key, v, len(value)), value...), tagLease, v.Lease)
}

// appendBeforeValue appends the part of a KeyValue that comes before the bytes of a value of the given size.
func appendBeforeValue(buf []byte, key string, v *Version, size int) []byte {
	if key != "" {
		buf = append(buf, tagKey)
		buf = binary.AppendUvarint(buf, uint64(len(key)))
		buf = append(buf, key...)
	}
	buf = appendField(buf, tagCreate, v.Create)
	buf = appendField(buf, tagMod, v.Main)
	buf = appendField(buf, tagCount, v.Count)
	if size > 0 {
		buf = binary.AppendUvarint(append(buf, tagValue), uint64(size))
	}
	return buf
}

func appendField(buf []byte, tag byte, v int64) []byte {
	if v == 0 {
		return buf
	}
	return binary.AppendUvarint(append(buf, tag), uint64(v))
}

// KeyValueSize is the number of bytes that AppendKeyValue appends for a value of this size.
func KeyValueSize(key string, v *Version, size int) int { return keyValueSize(len(key), v, size) }

func keyValueSize(keyLen int, v *Version, size int) int {
	n := field(v.Create) + field(v.Main) + field(v.Count) + field(v.Lease)
	if keyLen > 0 {
		n += 1 + protowire.SizeBytes(keyLen)
	}
	if size > 0 {
		n += 1 + protowire.SizeBytes(size)
	}
	return n
}

func field(v int64) int {
	if v == 0 {
		return 0
	}
	return 1 + protowire.SizeVarint(uint64(v))
}
