package child

import (
	"io"
	"os"
	"strings"
	"sync"
)

// tailBytes is the longest result of Tail.
const tailBytes = 4096

// LogFile returns Options.Log.
func (p *Process) LogFile() string { return p.options.Log }

// Output returns all that the process has printed so far. If the log file is unreadable, Output returns the error's text.
func (p *Process) Output() string {
	if p.options.Log == "" {
		return p.memory.String()
	}
	return read(p.options.Log, p.logFrom)
}

// Tail returns the end of Output, for messages.
func (p *Process) Tail() string { return tail(p.Output()) }

// Tail returns the end of a log file, which may hold the output of several starts. If the file is unreadable, Tail returns the error's text.
func Tail(file string) string { return tail(read(file, 0)) }

func tail(text string) string { return text[max(0, len(text)-tailBytes):] }

func read(file string, from int64) string {
	f, err := os.Open(file)
	if err != nil {
		return err.Error()
	}
	defer f.Close()
	if _, err := f.Seek(from, io.SeekStart); err != nil {
		return err.Error()
	}
	text, err := io.ReadAll(f)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// buffer can be read while the process writes to it.
type buffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}
