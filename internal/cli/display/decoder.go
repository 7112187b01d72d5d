package display

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"time"
)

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
