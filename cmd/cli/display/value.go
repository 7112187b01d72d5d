package display

import (
	"bufio"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
	"unicode/utf8"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/kube"
)

// Show formats a value for a terminal. JSON objects and objects of Kubernetes become YAML.
func (d *Decoder) Show(ctx context.Context, value []byte) string {
	if text, ok := d.Object(ctx, value); ok {
		return human.Escape(text)
	}
	return raw(value)
}

// Object returns value as YAML, or false if value is neither a JSON object nor a readable object of Kubernetes.
func (d *Decoder) Object(ctx context.Context, value []byte) (string, bool) {
	switch o := kube.OpenObject(value); {
	case o.Form == kube.Protobuf:
		if text, err := d.Decode(ctx, o.Plain); err == nil {
			return text, true
		}
		return envelope(o)
	case o.Form == kube.CBOR:
		fields := o.Fields()
		text, err := yaml.Marshal(fields)
		return string(text), fields != nil && err == nil
	case IsObject(o.Plain):
		text, err := yaml.JSONToYAML(o.Plain)
		return string(text), err == nil
	}
	return "", false
}

// IsObject reports whether value is a JSON object.
func IsObject(value []byte) bool {
	return len(value) > 0 && value[0] == '{' && utf8.Valid(value) && json.Valid(value)
}

// envelope formats the fields that all Kubernetes protobuf objects share: API version, kind, names and UID.
func envelope(o kube.Object) (string, bool) {
	header, size := o.Header()
	if header == nil {
		return "", false
	}
	text, err := yaml.Marshal(header)
	return fmt.Sprintf("%s# The rest is not shown: %d bytes of protobuf, which %s decodes if it is in keelson's directory or in PATH.\n", text, size, decoderName), err == nil
}

// rawShown limits how many bytes of a binary value are printed.
const rawShown = 64

// raw formats a value that is not an object.
func raw(value []byte) string {
	switch text := string(value); {
	case len(value) == 0:
		return ""
	case kube.Encrypted(value):
		return fmt.Sprintf("# %d bytes, encrypted by kube-apiserver (%s)\n", len(value), human.PrintableName(kube.Encryption(value)))
	case human.IsPrintable(text):
		return strings.TrimSuffix(text, "\n") + "\n"
	case len(value) > rawShown:
		return fmt.Sprintf("# %d bytes: %x…\n", len(value), value[:rawShown])
	}
	return fmt.Sprintf("# %s: %x\n", human.Count(len(value), "byte"), value)
}

// decoderName is the helper program that knows the Kubernetes types. See cmd/keelson-kube.
const decoderName = "keelson-kube"

// Decoder formats values. It sends Kubernetes protobuf values to the helper program keelson-kube, if that is installed.
// One helper process decodes all values.
type Decoder struct {
	path    string        // the helper's executable; empty if the helper is missing or keeps failing
	Timeout time.Duration // how long to wait for each answer
	crashes int           // number of crashes since the helper last answered
	cmd     *exec.Cmd
	in      io.WriteCloser
	out     *bufio.Reader
}

const (
	// decodeTimeout limits the time to decode one value. Even the largest values take less than a second.
	decodeTimeout = 30 * time.Second
	exitTimeout   = 2 * time.Second
	// The helper is disabled after maxCrashes crashes in a row. The limit is above 1, because a single bad value may cause a crash.
	maxCrashes = 3
)

// NewDecoder looks for the helper in this executable's directory, and then in PATH.
func NewDecoder() *Decoder {
	candidates := []string{decoderName}
	if self, err := os.Executable(); err == nil {
		candidates = []string{filepath.Join(filepath.Dir(self), decoderName), decoderName}
	}
	for _, name := range candidates {
		if path, err := exec.LookPath(name); err == nil { // a program in the current directory is not trusted: that is exec.ErrDot
			return &Decoder{path: path, Timeout: decodeTimeout}
		}
	}
	return &Decoder{Timeout: decodeTimeout}
}

func (d *Decoder) Close() {
	if d.cmd == nil {
		return
	}
	d.in.Close()
	defer d.killAfter(min(d.Timeout, exitTimeout))()
	_ = d.cmd.Wait() // the exit status no longer matters
	d.cmd = nil
}

// killAfter kills the helper after timeout, unless stop is called first.
func (d *Decoder) killAfter(timeout time.Duration) (stop func() bool) {
	process := d.cmd.Process
	return time.AfterFunc(timeout, func() { _ = process.Kill() }).Stop
}

var errNoDecoder = errors.New(decoderName + " is neither in keelson's directory nor in PATH")

// Decode returns the helper's YAML for value. It starts the helper if necessary. cmd/keelson-kube describes the protocol.
func (d *Decoder) Decode(ctx context.Context, value []byte) (string, error) {
	if d.path == "" {
		return "", errNoDecoder
	}
	if d.cmd == nil {
		if err := d.start(ctx); err != nil {
			d.path = ""
			return "", err
		}
	}
	text, err := d.exchange(value)
	if err == nil || errors.Is(err, errNotDecoded) {
		d.crashes = 0
		return text, err
	}
	// The helper has crashed or hangs, so stop it. The next call restarts the helper, except after maxCrashes failures in a row.
	d.Close()
	if d.crashes++; d.crashes == maxCrashes {
		d.path = ""
	}
	return "", err
}

func (d *Decoder) start(ctx context.Context) error {
	cmd := exec.CommandContext(ctx, d.path)
	in, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	d.cmd, d.in, d.out = cmd, in, bufio.NewReader(out)
	return nil
}

// errNotDecoded means that keelson-kube answered with an error, for example because it does not know the value's type.
var errNotDecoded = errors.New("not decoded")

// maxAnswer limits the size of the helper's answer.
const maxAnswer = 256 << 20

func (d *Decoder) exchange(value []byte) (string, error) {
	defer d.killAfter(d.Timeout)()
	if _, err := d.in.Write(binary.BigEndian.AppendUint32(nil, uint32(len(value)))); err != nil {
		return "", err
	}
	if _, err := d.in.Write(value); err != nil {
		return "", err
	}
	var head [5]byte
	if _, err := io.ReadFull(d.out, head[:]); err != nil {
		return "", err
	}
	n := binary.BigEndian.Uint32(head[1:])
	if n > maxAnswer {
		return "", fmt.Errorf("%s responded with %d bytes", decoderName, n)
	}
	text := make([]byte, n)
	if _, err := io.ReadFull(d.out, text); err != nil {
		return "", err
	}
	if head[0] != 0 {
		return "", fmt.Errorf("%w: %s", errNotDecoded, text)
	}
	return string(text), nil
}
