package kubeobject

import (
	"bytes"
	"encoding/json"
	"math"
)

// Fields returns the object as a tree of maps and lists, or nil if it has no fields. Of protobuf it returns only the outer fields,
// with encoded values. It is too slow for the commit loop.
func (o Object) Fields() (fields map[string]any) {
	switch o.Form {
	case Protobuf:
		return parseProtobuf(o.body)
	case CBOR:
		if cborLength(o.body) == len(o.body) {
			fields, _ = cborValue(o.body, 0).(map[string]any)
		}
		return fields
	}
	d := json.NewDecoder(bytes.NewReader(o.Plain))
	d.UseNumber() // a float would hide a change of a large integer
	if d.Decode(&fields) != nil {
		return nil
	}
	return fields
}

// maxDepth limits the nesting of CBOR that is decoded. Deeper items stay encoded.
const maxDepth = 64

// cborValue decodes one whole item.
func cborValue(item []byte, depth int) any {
	major, argument, n := cborHead(item)
	if n == 0 || depth == maxDepth {
		return item
	}
	switch major {
	case cborUnsigned:
		return argument
	case cborNegative:
		return -1 - int64(argument)
	case cborBytes, cborText:
		return string(item[n:])
	case cborTag:
		return cborValue(item[n:], depth+1)
	case cborSimple:
		return cborSimpleValue(argument, n-1)
	}
	list := []any{}
	cborSyntax{}.children(item, func(child []byte) bool {
		list = append(list, cborValue(child, depth+1))
		return true
	})
	if major == cborArray {
		return list
	}
	members := map[string]any{}
	for ; len(list) >= 2; list = list[2:] {
		key, _ := list[0].(string)
		members[key] = list[1]
	}
	return members
}

// cborSimpleValue returns a float, a bool or nil. The argument takes width bytes. Kubernetes writes neither infinities nor NaN.
func cborSimpleValue(argument uint64, width int) any {
	const cborFalse, cborTrue = 20, 21
	switch {
	case width == 8:
		return math.Float64frombits(argument)
	case width == 4:
		return float64(math.Float32frombits(uint32(argument)))
	case width == 2: // move the bits into a float32, and correct the exponent's bias
		bits := uint32(argument&0x8000<<16 | argument&0x7fff<<13)
		return math.Ldexp(float64(math.Float32frombits(bits)), 127-15)
	case argument == cborFalse, argument == cborTrue:
		return argument == cborTrue
	}
	return nil
}
