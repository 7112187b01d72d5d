// Keelson-kube decodes Kubernetes objects for `keelson history`. It is a separate program, so that the server does not link the
// Kubernetes types and their dependencies.
//
// Keelson-kube reads stored values until its input ends, and answers each with YAML.
// A request is a 4-byte big-endian length and the value.
// A response is a status byte, a length and a text. The text is YAML if the status is 0, and an error message if it is 1.
package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"

	"google.golang.org/protobuf/encoding/protowire"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes/scheme"
	"sigs.k8s.io/yaml"
)

func main() {
	if err := serve(bufio.NewReader(os.Stdin), os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "keelson-kube:", err)
		os.Exit(1)
	}
}

const maxValue = 64 << 20

func serve(in io.Reader, out io.Writer) error {
	d := newDecoder()
	for {
		value, err := read(in)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		}
		text, err := d.yaml(value)
		status := byte(0)
		if err != nil {
			status, text = 1, []byte(err.Error())
		}
		answer := binary.BigEndian.AppendUint32([]byte{status}, uint32(len(text)))
		if _, err := out.Write(append(answer, text...)); err != nil {
			return err
		}
	}
}

// read returns the next value, or io.EOF at the end of the input.
func read(in io.Reader) ([]byte, error) {
	var head [4]byte
	if _, err := io.ReadFull(in, head[:]); err != nil {
		return nil, err
	}
	n := binary.BigEndian.Uint32(head[:])
	if n > maxValue {
		return nil, fmt.Errorf("a value of %d bytes", n)
	}
	value := make([]byte, n)
	if _, err := io.ReadFull(in, value); err != nil {
		return nil, fmt.Errorf("a value that ends too early: %v", err) // %w would let io.EOF pass for the end of the input
	}
	return value, nil
}

// decoder decodes the types of client-go. Other types, such as custom resources, need no decoder: Kubernetes stores them as JSON.
type decoder struct {
	scheme *runtime.Scheme
	decode runtime.Decoder
}

func newDecoder() *decoder {
	return &decoder{scheme.Scheme, scheme.Codecs.UniversalDeserializer()}
}

func (d *decoder) yaml(value []byte) ([]byte, error) {
	object, kind, err := d.decode.Decode(value, nil, nil)
	if err != nil {
		return nil, err
	}
	object.GetObjectKind().SetGroupVersionKind(*kind)
	text, err := yaml.Marshal(object)
	// Kubernetes' decoders drop unknown fields without a word. The object then has less content than what was stored.
	var stored runtime.Unknown
	if m, ok := object.(interface{ Marshal() ([]byte, error) }); ok && stored.Unmarshal(bytes.TrimPrefix(value, []byte("k8s\x00"))) == nil {
		known, _ := m.Marshal() // after an error, all content counts as left out
		if dropped := contentSize(stored.Raw) - contentSize(known); dropped > 0 {
			text = fmt.Appendf(text, "keelsonLeftOut: %d bytes, in fields that keelson-kube does not know\n", dropped)
		}
	}
	return text, err
}

// contentSize returns the size of a protobuf message without the tags and lengths of its strings and nested messages. So an empty field,
// which Kubernetes writes for each string of its release, counts as nothing. Data that is no message counts in full.
func contentSize(message []byte) (size int) {
	for rest := message; len(rest) > 0; {
		_, kind, n := protowire.ConsumeField(rest)
		switch {
		case n < 0:
			return len(message)
		case kind == protowire.BytesType:
			_, _, tag := protowire.ConsumeTag(rest)
			content, _ := protowire.ConsumeBytes(rest[tag:])
			size += contentSize(content)
		default:
			size += n
		}
		rest = rest[n:]
	}
	return size
}
