package servecmd

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// This file has --log-format=console, which is for people.

// consoleHandler writes the time, the level and the message as they are, and then the attributes as slog.TextHandler does.
type consoleHandler struct {
	// Handler writes the attributes to out.attrs.
	slog.Handler
	out *consoleOutput
}

type consoleOutput struct {
	mu    sync.Mutex
	attrs bytes.Buffer
	w     io.Writer
}

func newConsoleHandler(w io.Writer, level slog.Leveler) slog.Handler {
	out := &consoleOutput{w: w}
	onlyAttrs := func(groups []string, a slog.Attr) slog.Attr {
		if _, isLevel := a.Value.Any().(slog.Level); len(groups) == 0 && (isLevel || a.Key == slog.MessageKey) {
			return slog.Attr{}
		}
		return a
	}
	return consoleHandler{slog.NewTextHandler(&out.attrs, &slog.HandlerOptions{Level: level, ReplaceAttr: onlyAttrs}), out}
}

// Handle implements slog.Handler.
func (h consoleHandler) Handle(ctx context.Context, r slog.Record) error {
	head := fmt.Sprintf("%s %-5s %s", r.Time.UTC().Format("2006-01-02T15:04:05.000Z"), r.Level, strings.ReplaceAll(printable.Escape(r.Message), "\n", `\n`))
	timeless := slog.Record{Level: r.Level}
	for a := range r.Attrs {
		timeless.AddAttrs(a)
	}
	h.out.mu.Lock()
	defer h.out.mu.Unlock()
	h.out.attrs.Reset()
	if err := h.Handler.Handle(ctx, timeless); err != nil {
		return err
	}
	_, err := io.WriteString(h.out.w, strings.TrimSpace(head+"  "+h.out.attrs.String())+"\n")
	return err
}

// WithAttrs implements slog.Handler.
func (h consoleHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return consoleHandler{h.Handler.WithAttrs(attrs), h.out}
}

// WithGroup implements slog.Handler.
func (h consoleHandler) WithGroup(name string) slog.Handler {
	return consoleHandler{h.Handler.WithGroup(name), h.out}
}

// hasReader reports whether the log is in the format for people, and goes to where they have started the server.
func hasReader(o *config.Options) bool {
	streams := []string{config.LogOutputDefault, config.LogOutputStderr, config.LogOutputStdout}
	return o.LogFormat == config.LogConsole && slices.ContainsFunc(o.LogOutputs, func(name string) bool { return slices.Contains(streams, name) })
}

// isAlone reports whether the settings name no other server.
func isAlone(o *config.Options) bool {
	others, err := o.Others()
	return err == nil && len(others) == 0 && o.Peers == "" && o.Datastore == ""
}

// welcome says where a server listens and where its data is, and gives commands to try. program is the name of the binary for a shell.
func welcome(o *config.Options, urls []string, program string) string {
	data := "PostgreSQL, in the schema " + o.DatastoreName
	switch {
	case o.InMemory():
		data = "memory, and is lost when the server stops"
	case o.Datastore == "":
		data, _ = filepath.Abs(o.DataDir) // the server has opened it
	}
	// --local finds the certificates and the password, but fails if the machine has several servers.
	reach := "--local"
	if len(urls) > 0 && strings.HasPrefix(urls[0], "http://") {
		reach = "--endpoints=" + urls[0]
	}
	return fmt.Sprintf("Keelson serves etcd's API at %s.\nIts data is in %s.\nTry this in another terminal:\n  %v\n  %v\nCtrl-C stops the server.\n",
		strings.Join(urls, ", "), data, remedy.Words{program, "put", "greeting", "hello", reach}, remedy.Words{program, "status", reach})
}
