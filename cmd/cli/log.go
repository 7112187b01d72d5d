package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/coreos/go-systemd/v22/journal"
	"google.golang.org/grpc/grpclog"
	"gopkg.in/natefinch/lumberjack.v2"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
)

// logSinks holds the log destinations other than files.
type logSinks struct {
	stdout, stderr io.Writer
	// These two fields are journal.Enabled and journal.Send. Tests replace them.
	hasJournal func() bool
	toJournal  func(message string, priority journal.Priority, fields map[string]string) error
}

// newLogger makes the logger that the options ask for: JSON lines with etcd's keys, or text for people.
func newLogger(opts config.Options, sinks logSinks) (*slog.Logger, func() error, error) {
	level, err := opts.Level()
	if err != nil {
		return nil, nil, err
	}
	h := &slog.HandlerOptions{Level: level, AddSource: true, ReplaceAttr: etcdKeys}
	format := func(w io.Writer) slog.Handler {
		if opts.LogFormat == config.LogConsole {
			return newConsoleHandler(w, level)
		}
		return slog.NewJSONHandler(w, h)
	}
	if slices.Contains(opts.LogOutputs, config.LogOutputJournal) {
		if !sinks.hasJournal() {
			return nil, nil, errors.New("--log-outputs: there is no systemd journal: cannot connect to /run/systemd/journal/socket")
		}
		return reason.PlainLogger(journalHandler(sinks, format)), func() error { return nil }, nil
	}
	out, closeOut, err := logOutputs(opts, sinks)
	if err != nil {
		return nil, nil, err
	}
	return reason.PlainLogger(format(out)), closeOut, nil
}

// etcdKeys names the fields of a line as etcd's logs do.
func etcdKeys(groups []string, a slog.Attr) slog.Attr {
	if len(groups) > 0 {
		return a
	}
	switch a.Key {
	case slog.TimeKey:
		a.Key = "ts"
		a.Value = slog.StringValue(a.Value.Time().UTC().Format("2006-01-02T15:04:05.000000Z0700"))
	case slog.SourceKey:
		if at, ok := a.Value.Any().(*slog.Source); ok {
			return slog.String("caller", fmt.Sprintf("%s/%s:%d", filepath.Base(filepath.Dir(at.File)), filepath.Base(at.File), at.Line))
		}
	case slog.LevelKey:
		a.Value = slog.StringValue(strings.ToLower(a.Value.String()))
	}
	if err, ok := a.Value.Any().(error); ok {
		a.Value = slog.StringValue(err.Error())
	}
	if a.Value.Kind() == slog.KindDuration {
		a.Value = slog.StringValue(a.Value.Duration().String())
	}
	return a
}

// logOutputs opens the destinations in --log-outputs.
func logOutputs(opts config.Options, sinks logSinks) (io.Writer, func() error, error) {
	var outs []io.Writer
	var files []io.Closer
	closeAll := func() (err error) {
		for _, f := range files {
			err = errors.Join(err, f.Close())
		}
		return err
	}
	for _, name := range opts.LogOutputs {
		switch name {
		case config.LogOutputDefault, config.LogOutputStderr:
			outs = append(outs, sinks.stderr)
		case config.LogOutputStdout:
			outs = append(outs, sinks.stdout)
		default:
			f, err := logFile(name, opts)
			if err != nil {
				return nil, nil, errors.Join(err, closeAll())
			}
			files, outs = append(files, f), append(outs, f)
		}
	}
	return io.MultiWriter(outs...), closeAll, nil
}

// logFile opens a log file for appending, with rotation if that is enabled. As in etcd, name may be a file:// URL.
func logFile(name string, opts config.Options) (io.WriteCloser, error) {
	path := strings.TrimPrefix(name, "file://")
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil || !opts.EnableLogRotation {
		return f, err
	}
	// The rotation library, lumberjack, opens the file itself at the first write. The file was opened above only to detect errors early.
	if err := f.Close(); err != nil {
		return nil, err
	}
	r, err := opts.LogRotation()
	if err != nil {
		return nil, err
	}
	return &lumberjack.Logger{
		Filename: path, MaxSize: r.MaxSize, MaxAge: r.MaxAge, MaxBackups: r.MaxBackups,
		LocalTime: r.LocalTime, Compress: r.Compress,
	}, nil
}

// The code below has --log-format=console, which is for people.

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
	head := fmt.Sprintf("%s %-5s %s", r.Time.UTC().Format("2006-01-02T15:04:05.000Z"), r.Level, strings.ReplaceAll(human.Escape(r.Message), "\n", `\n`))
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

// journalHandler returns a handler that sends each line to systemd's journal, with a priority that matches the line's level.
func journalHandler(sinks logSinks, format func(io.Writer) slog.Handler) slog.Handler {
	var h byLevel
	for _, priority := range []journal.Priority{journal.PriDebug, journal.PriInfo, journal.PriWarning, journal.PriErr} {
		h = append(h, format(journalWriter{sinks, priority}))
	}
	return h
}

// journalWriter sends lines of one priority to the journal. A line that cannot be sent goes to stderr.
type journalWriter struct {
	logSinks
	priority journal.Priority
}

func (w journalWriter) Write(line []byte) (int, error) {
	if w.toJournal(strings.TrimRight(string(line), "\n"), w.priority, map[string]string{"SYSLOG_IDENTIFIER": "keelson"}) != nil {
		return w.stderr.Write(line)
	}
	return len(line), nil
}

// byLevel has a handler for each of the levels debug, info, warn and error.
type byLevel []slog.Handler

// Enabled implements slog.Handler.
func (h byLevel) Enabled(ctx context.Context, l slog.Level) bool { return h[0].Enabled(ctx, l) }

// Handle implements slog.Handler.
func (h byLevel) Handle(ctx context.Context, r slog.Record) error {
	i := 0
	for _, from := range []slog.Level{slog.LevelInfo, slog.LevelWarn, slog.LevelError} {
		if r.Level >= from {
			i++
		}
	}
	return h[i].Handle(ctx, r)
}

// WithAttrs implements slog.Handler.
func (h byLevel) WithAttrs(attrs []slog.Attr) slog.Handler {
	return h.each(func(one slog.Handler) slog.Handler { return one.WithAttrs(attrs) })
}

// WithGroup implements slog.Handler.
func (h byLevel) WithGroup(name string) slog.Handler {
	return h.each(func(one slog.Handler) slog.Handler { return one.WithGroup(name) })
}

func (h byLevel) each(fn func(slog.Handler) slog.Handler) byLevel {
	all := make(byLevel, len(h))
	for i, one := range h {
		all[i] = fn(one)
	}
	return all
}

// LogGRPC sends the messages of gRPC and its gateway to logger. By default the messages would appear on stderr as plain text,
// between the JSON lines.
func LogGRPC(logger *slog.Logger) {
	// gRPC's logger can be set only before gRPC runs. So later calls, which only tests make, change just the destination.
	if grpcDestination.Swap(logger) == nil {
		grpclog.SetLoggerV2(grpcLog{})
	}
}

var grpcDestination atomic.Pointer[slog.Logger]

// grpcLog lowers the level of gRPC's messages, because they report ordinary events. For example, gRPC logs a warning for each client
// that disconnects, and the gateway logs an error for a client's mistake. Info messages are dropped.
type grpcLog struct{}

func (g grpcLog) Info(...any)                    {}
func (g grpcLog) Infoln(...any)                  {}
func (g grpcLog) Infof(string, ...any)           {}
func (g grpcLog) Warning(args ...any)            { g.write(slog.LevelDebug, fmt.Sprint(args...)) }
func (g grpcLog) Warningln(args ...any)          { g.write(slog.LevelDebug, fmt.Sprintln(args...)) }
func (g grpcLog) Warningf(f string, args ...any) { g.write(slog.LevelDebug, fmt.Sprintf(f, args...)) }
func (g grpcLog) Error(args ...any)              { g.write(slog.LevelWarn, fmt.Sprint(args...)) }
func (g grpcLog) Errorln(args ...any)            { g.write(slog.LevelWarn, fmt.Sprintln(args...)) }
func (g grpcLog) Errorf(f string, args ...any)   { g.write(slog.LevelWarn, fmt.Sprintf(f, args...)) }
func (g grpcLog) Fatal(args ...any)              { g.exit(fmt.Sprint(args...)) }
func (g grpcLog) Fatalln(args ...any)            { g.exit(fmt.Sprintln(args...)) }
func (g grpcLog) Fatalf(f string, args ...any)   { g.exit(fmt.Sprintf(f, args...)) }
func (g grpcLog) V(int) bool                     { return false }

// exit ends the process, as gRPC expects of a fatal error.
func (g grpcLog) exit(text string) {
	g.write(slog.LevelError, text)
	os.Exit(1)
}

func (g grpcLog) write(level slog.Level, text string) {
	grpcDestination.Load().Log(context.Background(), level, "grpc: "+strings.TrimSpace(text))
}
