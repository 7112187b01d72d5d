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
	// Kubernetes' decoders drop unknown fields without a word. The object is then smaller than what was stored.
	var stored runtime.Unknown
	if m, ok := object.(interface{ Marshal() ([]byte, error) }); ok && stored.Unmarshal(bytes.TrimPrefix(value, []byte("k8s\x00"))) == nil {
		known, _ := m.Marshal() // after an error, everything counts as left out
		// Until 1.24, all metadata had an empty clusterName. It takes two bytes, and may lengthen the size of its parent by one.
		empty := max(bytes.Count(stored.Raw, []byte("\x7a\x00"))-bytes.Count(known, []byte("\x7a\x00")), 0)
		if dropped := len(stored.Raw) - len(known); dropped > 3*empty {
			text = fmt.Appendf(text, "keelsonLeftOut: %d bytes, in fields that keelson-kube does not know\n", dropped)
		}
	}
	return text, err
}
