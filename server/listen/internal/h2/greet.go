package h2

import (
	"errors"
	"io"

	"golang.org/x/net/http2"
)

// ErrNoGreeting means that a client of a gRPC server did not start with the HTTP/2 preface and SETTINGS.
var ErrNoGreeting = errors.New("neither the HTTP/2 preface nor SETTINGS")

// Greet answers a client that has sent the preface, and reads the client's next frame. gRPC's transport must get that frame too.
//
// Some HTTP/2 clients wait for the server's SETTINGS after the preface, so Greet sends an empty SETTINGS frame.
// gRPC's transport sends its own SETTINGS later, which HTTP/2 allows.
//
// Greet also waits for the client's SETTINGS. Otherwise gRPC's transport would wait for them, and the gRPC server cannot stop during
// that wait.
func Greet(w io.Writer, r io.Reader) error {
	if _, err := w.Write(frameOf(http2.FrameSettings, 0, 0, nil)); err != nil {
		return err
	}
	framer := http2.NewFramer(io.Discard, r)
	framer.SetMaxReadFrameSize(maxFrame)
	frame, err := framer.ReadFrame()
	if _, ok := frame.(*http2.SettingsFrame); err == nil && !ok {
		return ErrNoGreeting
	}
	return err
}
