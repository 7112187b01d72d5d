package kubeobject

import "bytes"

type jsonSyntax struct{}

func (jsonSyntax) text(item []byte) []byte {
	if len(item) < 2 || item[0] != '"' {
		return nil
	}
	return item[1 : len(item)-1]
}

func (jsonSyntax) children(item []byte, yield func([]byte) bool) {
	if len(item) == 0 || item[0] != '{' && item[0] != '[' {
		return
	}
	for rest := item[1:]; ; {
		rest = bytes.TrimLeft(rest, ",: \t\r\n")
		n := jsonLength(rest)
		if n == 0 || !yield(rest[:n]) {
			return
		}
		rest = rest[n:]
	}
}

// jsonLength returns the length of the item at the beginning of b, or 0 if there is no whole item.
func jsonLength(b []byte) int {
	depth, quoted := 0, false
	for i := 0; i < len(b); i++ {
		switch c := b[i]; {
		case quoted && c == '\\':
			i++
		case c == '"':
			if quoted = !quoted; !quoted && depth == 0 {
				return i + 1
			}
		case quoted:
		case c == '{', c == '[':
			depth++
		case depth == 0 && (c == ',' || c == '}' || c == ']'):
			return i
		case c == '}', c == ']':
			if depth--; depth == 0 {
				return i + 1
			}
		}
	}
	return 0
}

// cborSyntax reads items of definite length (RFC 8949). Kubernetes writes no others.
type cborSyntax struct{}

// The major types of CBOR.
const (
	cborUnsigned = iota
	cborNegative
	cborBytes
	cborText
	cborArray
	cborMap
	cborTag
	cborSimple
)

// cborHead returns the major type and the argument of an item, and the length of both. That length is 0 for malformed input.
func cborHead(b []byte) (major byte, argument uint64, n int) {
	if len(b) == 0 {
		return 0, 0, 0
	}
	major, info := b[0]>>5, b[0]&31
	if info < 24 {
		return major, uint64(info), 1
	}
	if n = 1 + 1<<(info-24); info > 27 || len(b) < n {
		return 0, 0, 0
	}
	for _, c := range b[1:n] {
		argument = argument<<8 | uint64(c)
	}
	return major, argument, n
}

// text takes byte strings too, because Kubernetes writes its strings as such.
func (cborSyntax) text(item []byte) []byte {
	major, _, n := cborHead(item)
	if major == cborTag {
		item = item[n:]
		major, _, n = cborHead(item)
	}
	if major != cborBytes && major != cborText {
		return nil
	}
	return item[n:]
}

func (cborSyntax) children(item []byte, yield func([]byte) bool) {
	major, _, n := cborHead(item)
	if major != cborArray && major != cborMap {
		return
	}
	for rest := item[n:]; ; rest = rest[n:] {
		if n = cborLength(rest); n == 0 || !yield(rest[:n]) {
			return
		}
	}
}

// cborLength returns the length of the item at the beginning of b, or 0 if there is no whole item.
func cborLength(b []byte) (length int) {
	for due := 1; due > 0; due-- {
		major, argument, n := cborHead(b[length:])
		length += n
		if n == 0 || major >= cborBytes && major <= cborMap && argument > uint64(len(b)-length) {
			return 0
		}
		switch major {
		case cborBytes, cborText:
			length += int(argument)
		case cborArray:
			due += int(argument)
		case cborMap:
			due += 2 * int(argument)
		case cborTag:
			due++
		}
		if due > len(b) {
			return 0
		}
	}
	return length
}

// syntax is JSON or CBOR. An item is one encoded value.
type syntax interface {
	// children calls yield for each item in an array, or for the keys and values of a map in turn. It stops at malformed input.
	children(item []byte, yield func([]byte) bool)
	// text returns the content of a string, or nil.
	text(item []byte) []byte
}

// member returns the value of a key in a map, or nil.
func member(s syntax, object []byte, key string) (value []byte) {
	items, next := 0, false
	s.children(object, func(item []byte) bool {
		if next {
			value = item
			return false
		}
		next = items%2 == 0 && string(s.text(item)) == key
		items++
		return items < 2*maxFields
	})
	return value
}
