package mvcc

import (
	"encoding/binary"
	"slices"
	"strings"
)

// keyList holds the keys of a node: at most maxItems+1, in ascending order. It is immutable. The zero value is empty.
//
// Neighbouring keys share most of their bytes. So the list keeps their common prefix once, and all keys in one string:
//
//	n+2 offsets of 16 bits | prefix | rest of key 0 | … | rest of key n-1
//
// The offsets are the start of each part, and the end of the last one. A search waits for memory once, and not once for each key.
type keyList struct {
	packed string
	// long replaces packed if a key is longer than maxPackedKey. Each change of the list would have to copy such a key.
	long *[]string
}

const (
	offsetBytes  = 2
	maxPackedKey = 1 << 10
)

// splitKey is a key in two parts.
type splitKey struct{ prefix, rest string }

func (k splitKey) String() string { return k.prefix + k.rest }

func (k splitKey) len() int { return len(k.prefix) + len(k.rest) }

// compare is like strings.Compare.
func (k splitKey) compare(key string) int {
	if rest, ok := strings.CutPrefix(key, k.prefix); ok {
		return strings.Compare(k.rest, rest)
	}
	return strings.Compare(k.prefix, key)
}

func (k splitKey) hasPrefix(prefix string) bool {
	if rest, ok := strings.CutPrefix(prefix, k.prefix); ok {
		return strings.HasPrefix(k.rest, rest)
	}
	return strings.HasPrefix(k.prefix, prefix)
}

func (k splitKey) byteAt(i int) byte {
	if i < len(k.prefix) {
		return k.prefix[i]
	}
	return k.rest[i-len(k.prefix)]
}

// appendPart appends the key's bytes in [from, to).
func (k splitKey) appendPart(buf []byte, from, to int) []byte {
	n := len(k.prefix)
	if from < n {
		buf = append(buf, k.prefix[from:min(to, n)]...)
	}
	if to > n {
		buf = append(buf, k.rest[max(from, n)-n:to-n]...)
	}
	return buf
}

// packKeys makes a list of ascending keys. The list may refer to a key that is longer than maxPackedKey. It copies all others.
func packKeys(keys ...splitKey) keyList {
	if len(keys) == 0 {
		return keyList{}
	}
	size := 0
	for _, k := range keys {
		if k.len() > maxPackedKey {
			return listLongKeys(keys)
		}
		size += k.len()
	}
	first, last := keys[0], keys[len(keys)-1]
	shared := 0
	for shared < min(first.len(), last.len()) && first.byteAt(shared) == last.byteAt(shared) {
		shared++
	}
	offsets := (len(keys) + 2) * offsetBytes
	buf := make([]byte, offsets, offsets+size-shared*(len(keys)-1))
	binary.LittleEndian.PutUint16(buf, uint16(len(buf)))
	buf = first.appendPart(buf, 0, shared)
	for i, k := range keys {
		binary.LittleEndian.PutUint16(buf[(i+1)*offsetBytes:], uint16(len(buf)))
		buf = k.appendPart(buf, shared, k.len())
	}
	binary.LittleEndian.PutUint16(buf[offsets-offsetBytes:], uint16(len(buf)))
	return keyList{packed: stringOf(buf)}
}

func listLongKeys(keys []splitKey) keyList {
	long := make([]string, len(keys))
	for i, k := range keys {
		if long[i] = k.String(); k.len() <= maxPackedKey {
			long[i] = strings.Clone(long[i])
		}
	}
	return keyList{long: &long}
}

func (l keyList) offset(i int) int {
	return int(l.packed[i*offsetBytes]) | int(l.packed[i*offsetBytes+1])<<8
}

func (l keyList) part(i int) string { return l.packed[l.offset(i):l.offset(i+1)] }

func (l keyList) len() int {
	switch {
	case l.long != nil:
		return len(*l.long)
	case l.packed == "":
		return 0
	}
	return l.offset(0)/offsetBytes - 2
}

func (l keyList) at(i int) splitKey {
	if l.long != nil {
		return splitKey{rest: (*l.long)[i]}
	}
	return splitKey{l.part(0), l.part(i + 1)}
}

// find is like slices.BinarySearch.
func (l keyList) find(key string) (i int, found bool) {
	switch {
	case l.long != nil:
		return slices.BinarySearch(*l.long, key)
	case l.packed == "":
		return 0, false
	}
	rest, ok := strings.CutPrefix(key, l.part(0))
	switch {
	case !ok && key < l.part(0):
		return 0, false
	case !ok:
		return l.len(), false
	}
	for end := l.len(); i < end; {
		mid := (i + end) / 2
		switch strings.Compare(l.part(mid+1), rest) {
		case 0:
			return mid, true
		case -1:
			i = mid + 1
		default:
			end = mid
		}
	}
	return i, false
}

// within returns the indexes [from, to) of the keys in r.
func (l keyList) within(r Range) (from, to int) {
	from, _ = l.find(r.Start)
	if r.End == "" {
		return from, l.len()
	}
	to, _ = l.find(r.End)
	return from, max(from, to)
}

// appendTo appends the keys at [from, to).
func (l keyList) appendTo(keys []splitKey, from, to int) []splitKey {
	for i := from; i < to; i++ {
		keys = append(keys, l.at(i))
	}
	return keys
}

// replace returns a list that has other keys in place of those at [from, to).
func (l keyList) replace(from, to int, with ...splitKey) keyList {
	keys := l.appendTo(make([]splitKey, 0, maxItems+1), 0, from)
	return packKeys(l.appendTo(append(keys, with...), to, l.len())...)
}

// joiner turns many split keys into strings, with few allocations. A string keeps up to joinedBytes of its neighbours in memory.
type joiner struct{ buf []byte }

const joinedBytes = 4 << 10

func (j *joiner) join(k splitKey) string {
	if k.prefix == "" {
		return k.rest
	}
	if cap(j.buf)-len(j.buf) < k.len() {
		j.buf = make([]byte, 0, max(k.len(), min(4*cap(j.buf), joinedBytes)))
	}
	start := len(j.buf)
	j.buf = append(append(j.buf, k.prefix...), k.rest...)
	return stringOf(j.buf[start:])
}
