package ctl

import (
	"bytes"
	"errors"
	"os"
	"sync"
	"syscall"
)

// output collects a command's output and signals each write.
type output struct {
	changed chan struct{} // signaled after each write; unread signals merge into one

	mu  sync.Mutex
	buf []byte
}

func newOutput() *output { return &output{changed: make(chan struct{}, 1)} }

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	o.buf = append(o.buf, p...)
	o.mu.Unlock()
	select {
	case o.changed <- struct{}{}:
	default:
	}
	return len(p), nil
}

func (o *output) bytes() []byte {
	o.mu.Lock()
	defer o.mu.Unlock()
	return bytes.Clone(o.buf)
}

// interrupt asks a long-running command to exit. The command may have exited already.
// SIGINT would not do: a shell starts its background jobs with that signal ignored, and the command would inherit this.
func interrupt(p *os.Process) error {
	if err := p.Signal(syscall.SIGTERM); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	return nil
}
