package servecmd

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/coreos/go-systemd/v22/journal"
	"gopkg.in/natefinch/lumberjack.v2"

	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/server/config"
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
		return rpctext.Logger(journalHandler(sinks, format)), func() error { return nil }, nil
	}
	out, closeOut, err := logOutputs(opts, sinks)
	if err != nil {
		return nil, nil, err
	}
	return rpctext.Logger(format(out)), closeOut, nil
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
