package h2

import (
	"bytes"

	"golang.org/x/net/http2/hpack"
)

const (
	DefaultTable  = defaultTable
	DefaultWindow = defaultWindow
	MaxFrame      = maxFrame
)

// Headers encodes names and values as a header block.
func Headers(pairs ...string) []byte {
	block := &bytes.Buffer{}
	encoder := hpack.NewEncoder(block)
	for i := 0; i < len(pairs); i += 2 {
		encoder.WriteField(hpack.HeaderField{Name: pairs[i], Value: pairs[i+1]})
	}
	return block.Bytes()
}
