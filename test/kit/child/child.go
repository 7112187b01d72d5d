package child

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/await"
)

// ErrExited means that a process has exited while the caller needed it.
var ErrExited = errors.New("the process has exited")

// pipeTimeout limits the wait for the rest of the output in memory. A program's own children may keep the pipe open after it exits.
const pipeTimeout = 10 * time.Second

// Options configure a process. The zero value keeps the output in memory.
type Options struct {
	// Log is the file to which stdout and stderr are appended.
	Log string
	// OwnGroup puts the process into a process group of its own, so that Ctrl-C reaches only its parent.
	OwnGroup bool
	// Detached lets the process outlive its parent, in a session of its own. It needs Log.
	Detached bool
	// Enter is called on the thread that starts the process, and may move it into a namespace. The thread is not used again.
	Enter func() error
	// AtExit is called when the process has exited, before it is reaped and before any wait ends. Its counters in /proc are still readable.
	AtExit func(pid int)
}

// Process is one run of a program.
type Process struct {
	cmd     *exec.Cmd
	options Options
	memory  buffer        // the output, if there is no log file
	logFrom int64         // the log file's size when this process started
	exited  chan struct{} // closed when cmd.Wait has returned
}

// Start starts a command, and does not wait until it serves. Start sets the command's Stdout and Stderr, and adds to its SysProcAttr.
func Start(cmd *exec.Cmd, o Options) (*Process, error) {
	p := &Process{cmd: cmd, options: o, exited: make(chan struct{})}
	if err := p.start(); err != nil {
		return nil, fmt.Errorf("start %s: %w", p.Program(), err)
	}
	return p, nil
}

// Run starts a command with its output in memory, and kills it when the test ends. A failed test shows the end of the output.
func Run(tb testing.TB, cmd *exec.Cmd) *Process {
	tb.Helper()
	p, err := Start(cmd, Options{})
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		p.Kill()
		if tb.Failed() {
			tb.Logf("the output of %s ends:\n%s", p.Program(), p.Tail())
		}
	})
	return p
}

func (p *Process) start() error {
	if p.options.Log == "" {
		p.cmd.Stdout = &p.memory
		p.cmd.WaitDelay = cmp.Or(p.cmd.WaitDelay, pipeTimeout)
	} else {
		log, err := os.OpenFile(p.options.Log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
		if err != nil {
			return err
		}
		defer log.Close()
		info, err := log.Stat()
		if err != nil {
			return err
		}
		p.cmd.Stdout, p.logFrom = log, info.Size()
	}
	p.cmd.Stderr = p.cmd.Stdout

	attributes := cmp.Or(p.cmd.SysProcAttr, &syscall.SysProcAttr{})
	if p.options.Detached {
		attributes.Setsid = true
	} else {
		attributes.Setpgid = attributes.Setpgid || p.options.OwnGroup
		attributes.Pdeathsig = syscall.SIGKILL
	}
	p.cmd.SysProcAttr = attributes

	started := make(chan error)
	go p.supervise(started)
	return <-started
}

// supervise starts the process and waits for its exit. The kernel sends Pdeathsig when the thread that started the process ends, and Go
// ends a thread whose goroutine exits while locked to it. So supervise keeps the thread to itself while the process runs.
func (p *Process) supervise(started chan<- error) {
	runtime.LockOSThread()
	if p.options.Enter == nil {
		defer runtime.UnlockOSThread()
	} else if err := p.options.Enter(); err != nil {
		started <- err
		return
	}
	err := p.cmd.Start()
	started <- err
	if err != nil {
		return
	}
	if p.options.AtExit != nil {
		waitWithoutReaping(p.Pid())
		p.options.AtExit(p.Pid())
	}
	_ = p.cmd.Wait() // cmd.ProcessState has the exit status
	close(p.exited)
}

func waitWithoutReaping(pid int) {
	const byPid = 1 // P_PID of waitid(2)
	for errno := syscall.EINTR; errno == syscall.EINTR; {
		_, _, errno = syscall.Syscall6(syscall.SYS_WAITID, byPid, uintptr(pid), 0, syscall.WEXITED|syscall.WNOWAIT, 0, 0)
	}
}

// Program returns the program's name, without its directory.
func (p *Process) Program() string { return filepath.Base(p.cmd.Path) }

// Pid returns the process's ID.
func (p *Process) Pid() int { return p.cmd.Process.Pid }

// Exited returns a channel that is closed when the process is gone.
func (p *Process) Exited() <-chan struct{} { return p.exited }

// Running reports whether the process is alive. A suspended process is alive, and a nil Process is not.
func (p *Process) Running() bool { return p != nil && p.Err() == nil }

// Err returns nil while the process runs. Afterwards it returns ErrExited, wrapped with the exit status.
func (p *Process) Err() error {
	select {
	case <-p.exited:
		return fmt.Errorf("%s: %w (%v)", p.Program(), ErrExited, p.cmd.ProcessState)
	default:
		return nil
	}
}

// ExitCode waits until the process is gone, and returns its exit code. That is -1 if a signal ended the process.
func (p *Process) ExitCode() int { return p.ExitStatus().ExitStatus() }

// ExitStatus waits until the process is gone, and returns how it ended.
func (p *Process) ExitStatus() syscall.WaitStatus {
	<-p.exited
	return p.cmd.ProcessState.Sys().(syscall.WaitStatus)
}

// Signal sends a signal and does not wait. It returns os.ErrProcessDone if the process is gone.
func (p *Process) Signal(sig syscall.Signal) error { return p.cmd.Process.Signal(sig) }

// Kill ends the process at once, as a crash does, and waits until it is gone.
func (p *Process) Kill() {
	_ = p.Signal(syscall.SIGKILL) // fails only if the process has already exited
	<-p.exited
}

// Stop sends SIGTERM, as a service manager does, and waits until the process is gone. Any exit status is accepted.
// If ctx ends first, Stop kills the process and returns an error.
func (p *Process) Stop(ctx context.Context) error {
	if !p.Running() {
		return nil
	}
	_ = p.Signal(syscall.SIGTERM) // fails only if the process has already exited
	select {
	case <-p.exited:
		return nil
	case <-ctx.Done():
		p.Kill()
		return p.withTail(fmt.Errorf("%s did not stop on SIGTERM: %w", p.Program(), ctx.Err()))
	}
}

// Await polls as await.Poll does, but fails with ErrExited if the process exits first. The exit also cancels the context of check.
func (p *Process) Await(ctx context.Context, what string, check func(context.Context) error) error {
	alive, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-p.exited:
			cancel()
		case <-alive.Done():
		}
	}()
	err := await.Poll(ctx, what, func(context.Context) error {
		exit := p.Err() // read before the check, so that the last check sees all that the process has done
		err := check(alive)
		if err != nil && exit != nil {
			return await.GiveUp(exit)
		}
		return err
	})
	if err != nil {
		return p.withTail(err)
	}
	return nil
}

// AwaitLog waits until the output contains text. It fails if the process exits or ctx ends first.
func (p *Process) AwaitLog(ctx context.Context, text string) error {
	return p.Await(ctx, fmt.Sprintf("%q from %s", text, p.Program()), func(context.Context) error {
		if !strings.Contains(p.Output(), text) {
			return errors.New("it was not printed")
		}
		return nil
	})
}

func (p *Process) withTail(err error) error {
	return fmt.Errorf("%w; its log ends:\n%s", err, p.Tail())
}
