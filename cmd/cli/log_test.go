package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/coreos/go-systemd/v22/journal"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// logger returns a logger and a close function, which the caller must call. The callback modifies the default options.
func logger(t *testing.T, sinks logSinks, set func(*config.Options)) (*slog.Logger, func() error) {
	t.Helper()
	opts := config.Default()
	set(&opts)
	l, closeLog, err := newLogger(opts, sinks)
	if err != nil {
		t.Fatal(err)
	}
	return l, closeLog
}

func TestLogOutputs(t *testing.T) {
	var stdout, stderr bytes.Buffer
	path := filepath.Join(t.TempDir(), "log")
	for _, name := range []string{path, "file://" + path} { // the second logger appends
		l, closeLog := logger(t, logSinks{stdout: &stdout, stderr: &stderr}, func(o *config.Options) {
			o.LogOutputs = []string{config.LogOutputStderr, config.LogOutputStdout, name}
		})
		l.Warn("hello", "n", 1)
		l.Debug("not this")
		if err := closeLog(); err != nil {
			t.Fatal(err)
		}
	}
	file, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{"stdout": stdout.String(), "stderr": stderr.String(), "file": string(file)} {
		lines := strings.Split(strings.TrimSpace(text), "\n")
		var line struct {
			Ts, Level, Caller, Msg string
			N                      int
		}
		if len(lines) != 2 || json.Unmarshal([]byte(lines[1]), &line) != nil || line.Level != "warn" || line.Msg != "hello" || line.N != 1 || line.Ts == "" || !strings.HasPrefix(line.Caller, "cli/log_test.go:") {
			t.Errorf("%s has %q", name, text)
		}
	}
}

func TestLogHasNoRawRPCErrors(t *testing.T) {
	var stderr bytes.Buffer
	l, _ := logger(t, logSinks{stderr: &stderr}, func(*config.Options) {})
	l.Warn("failed", "error", fmt.Errorf("ask a member: %w", rpctypes.ErrGRPCNoLeader))
	if want := `"error":"ask a member: etcdserver: no leader"`; !strings.Contains(stderr.String(), want) {
		t.Errorf("got %s, want %s", &stderr, want)
	}
}

func TestLogRotation(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "log")
	l, closeLog := logger(t, logSinks{}, func(o *config.Options) {
		o.LogOutputs = []string{path}
		o.EnableLogRotation, o.LogRotationJSON = true, `{"maxsize": 1}`
	})
	for _, c := range "ab" {
		l.Info(strings.Repeat(string(c), 600<<10))
	}
	if err := closeLog(); err != nil {
		t.Fatal(err)
	}
	files, err := filepath.Glob(filepath.Join(dir, "log*"))
	if err != nil || len(files) != 2 {
		t.Fatalf("got log files %v, error %v; want two files", files, err)
	}
	last, err := os.ReadFile(path)
	if err != nil || !bytes.Contains(last, []byte("bbb")) || bytes.Contains(last, []byte("aaa")) {
		t.Errorf("the current file has %d bytes (%v), want only the last line", len(last), err)
	}
}

func TestLogFileRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "none", "log")
	for _, rotate := range []bool{false, true} {
		opts := config.Default()
		opts.LogOutputs, opts.EnableLogRotation = []string{path}, rotate
		if _, _, err := newLogger(opts, logSinks{}); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("rotation %v: got %v, want fs.ErrNotExist", rotate, err)
		}
	}
}

func TestJournal(t *testing.T) {
	var stderr bytes.Buffer
	var got string
	var failure error
	send := func(message string, priority journal.Priority, fields map[string]string) error {
		got = fmt.Sprintf("%d %s %s", priority, fields["SYSLOG_IDENTIFIER"], message)
		return failure
	}
	journalled := func(o *config.Options) {
		o.LogOutputs, o.LogLevel, o.LogFormat = []string{config.LogOutputJournal}, "debug", config.LogConsole
	}
	l, closeLog := logger(t, logSinks{stderr: &stderr, hasJournal: func() bool { return true }, toJournal: send}, journalled)
	defer closeLog()
	l = l.With("a", 1).WithGroup("g")
	for _, c := range []struct {
		level    slog.Level
		priority string
	}{{slog.LevelDebug, "7"}, {slog.LevelInfo, "6"}, {slog.LevelWarn, "4"}, {slog.LevelError, "3"}} {
		l.Log(t.Context(), c.level, "two\nlines", "b", 2)
		if !strings.HasPrefix(got, c.priority+" keelson ") || !strings.HasSuffix(got, ` two\nlines  a=1 g.b=2`) {
			t.Errorf("%v: the journal got %q", c.level, got)
		}
	}
	if stderr.Len() > 0 {
		t.Errorf("stderr got %q", stderr.String())
	}
	failure = syscall.ECONNREFUSED
	l.Info("nobody listens")
	if !strings.Contains(stderr.String(), "nobody listens") {
		t.Errorf("stderr got %q", stderr.String())
	}
}

func TestJournalMissing(t *testing.T) {
	opts := config.Default()
	opts.LogOutputs = []string{config.LogOutputJournal}
	_, _, err := newLogger(opts, logSinks{hasJournal: func() bool { return false }})
	if err == nil || !strings.Contains(err.Error(), "there is no systemd journal") {
		t.Errorf("got %v, want an error about the missing journal", err)
	}
}

func TestConsole(t *testing.T) {
	dir, url := t.TempDir(), "http://"+ports.Address(t)
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	out := &stopAtWelcome{stop: stop}
	args := []string{"--data-dir=" + dir, "--log-format=console", "--listen-client-urls=" + url, "--advertise-client-urls=" + url}
	if err := serve(ctx, &command.Program{Path: "bin/keelson", Stderr: out}, args); err != nil {
		t.Fatal(err, out.text)
	}
	for _, want := range []string{"API at " + url + ".", "in " + dir + ".", "\n  bin/keelson put greeting hello --endpoints=" + url + "\n", " INFO  starting  version="} {
		if !strings.Contains(out.text, want) {
			t.Errorf("%q is missing in:\n%s", want, out.text)
		}
	}
	if strings.Contains(out.text, "default name") || strings.Contains(out.text, "max-txn-ops") {
		t.Errorf("the log has the warning about the name, or all settings:\n%s", out.text)
	}
}

type stopAtWelcome struct {
	mu   sync.Mutex
	text string
	stop func()
}

func (s *stopAtWelcome) Write(line []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.text += string(line); strings.Contains(s.text, "Try this") {
		s.stop()
	}
	return len(line), nil
}
