package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// ErrExited means that a process exited while the caller was waiting for a condition.
var ErrExited = errors.New("process exited")

// pollInterval is how often Await checks its condition.
const pollInterval = 50 * time.Millisecond

// tailWidth is the length at which Tail truncates a line. Some components log whole objects on one line.
const tailWidth = 400

// Command says what to run, and how.
type Command struct {
	// Name identifies the process in messages. The output goes to Name.log.
	Name string
	// Path is the program.
	Path string
	// Args are the program's arguments, without its name.
	Args []string
	// Env is added to the inherited environment.
	Env []string
	// LogDir is where the log goes. It must exist.
	LogDir string
	// Detached lets the process outlive its parent.
	Detached bool
}

// LogFile returns the path of the command's log.
func (c Command) LogFile() string { return filepath.Join(c.LogDir, c.Name+".log") }

// Process is a running program.
type Process struct {
	command Command
	cmd     *exec.Cmd
	logFrom int64         // the log's size when this process started
	done    chan struct{} // closed after the process has exited and err is set
	err     error
}

// Start starts the command. The process runs until it ends by itself or by Stop or Kill.
func Start(c Command) (*Process, error) {
	log, err := os.OpenFile(c.LogFile(), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", c.Name, err)
	}
	defer log.Close()
	info, err := log.Stat()
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", c.Name, err)
	}
	cmd := exec.Command(c.Path, c.Args...)
	cmd.Env = append(os.Environ(), c.Env...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = attributes(c.Detached)
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start %s: %w", c.Name, err)
	}
	p := &Process{command: c, cmd: cmd, logFrom: info.Size(), done: make(chan struct{})}
	go func() {
		p.err = cmd.Wait()
		close(p.done)
	}()
	return p, nil
}

// Name returns the command's name.
func (p *Process) Name() string { return p.command.Name }

// PID returns the process id.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Done returns a channel that is closed when the process is gone.
func (p *Process) Done() <-chan struct{} { return p.done }

// Kill ends the process with SIGKILL and returns when it is gone.
func (p *Process) Kill() {
	_ = p.cmd.Process.Signal(syscall.SIGKILL) // fails only if the process has already exited
	<-p.done
}

// Stop sends SIGTERM and waits for the process. If ctx ends first, Stop kills the process and returns an error.
func (p *Process) Stop(ctx context.Context) error {
	_ = p.cmd.Process.Signal(syscall.SIGTERM)
	select {
	case <-p.done:
		return nil
	case <-ctx.Done():
		p.Kill()
		return fmt.Errorf("%s did not stop on SIGTERM: %w", p.Name(), ctx.Err())
	}
}

// AwaitLog waits until the process's output contains the given text. It returns an error if the process exits or ctx ends first.
func (p *Process) AwaitLog(ctx context.Context, text string) error {
	return p.Await(ctx, fmt.Sprintf("%q in the log", text), func(context.Context) error {
		output, err := p.Output()
		if err != nil {
			return err
		}
		if !strings.Contains(output, text) {
			return errors.New("not printed")
		}
		return nil
	})
}

// Await calls the check function until it returns nil. Await fails if the process exits or ctx ends first.
func (p *Process) Await(ctx context.Context, what string, check func(context.Context) error) error {
	return Await(ctx, fmt.Sprintf("%s of %s", what, p.Name()), func(ctx context.Context) error {
		err := check(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-p.done:
			return GiveUp(fmt.Errorf("%s: %w (%v)", p.Name(), ErrExited, p.err))
		default:
			return err
		}
	})
}

// Output returns everything that the process has printed since its start.
func (p *Process) Output() (string, error) {
	f, err := os.Open(p.command.LogFile())
	if err != nil {
		return "", err
	}
	defer f.Close()
	if _, err := f.Seek(p.logFrom, io.SeekStart); err != nil {
		return "", err
	}
	b, err := io.ReadAll(f)
	return string(b), err
}

// Tail returns the last lines of the log with a heading, for failure messages.
func (p *Process) Tail(lines int) string { return Tail(p.command.LogFile(), lines) }

// GiveUp wraps err so that Await stops polling.
func GiveUp(err error) error { return fatal{err} }

type fatal struct{ error }

func (f fatal) Unwrap() error { return f.error }

// Await calls the check function until it returns nil or a GiveUp error. If ctx ends first, the result wraps the last error.
func Await(ctx context.Context, what string, check func(context.Context) error) error {
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	var last error
	for {
		err := check(ctx)
		if err == nil {
			return nil
		}
		if last == nil || ctx.Err() == nil {
			last = err // an error from before ctx ended is more useful than the cancellation
		}
		if f := (fatal{}); errors.As(err, &f) {
			return fmt.Errorf("awaiting %s: %w", what, f.error)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("awaiting %s: %w: %w", what, ctx.Err(), last)
		case <-ticker.C:
		}
	}
}

// Tail returns the last lines of a file with its name as a heading, for failure messages.
func Tail(file string, lines int) string {
	b, err := os.ReadFile(file)
	if err != nil {
		return fmt.Sprintf("---- %s: %v\n", filepath.Base(file), err)
	}
	all := strings.Split(strings.TrimRight(string(b), "\n"), "\n")
	all = all[max(0, len(all)-lines):]
	for i, line := range all {
		if len(line) > tailWidth {
			all[i] = line[:tailWidth] + "…"
		}
	}
	return fmt.Sprintf("---- the end of %s\n%s\n", filepath.Base(file), strings.Join(all, "\n"))
}
