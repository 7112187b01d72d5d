package child

import (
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

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	t.Cleanup(cancel)
	return ctx
}

func shell(t *testing.T, script string, o Options) *Process {
	t.Helper()
	p, err := Start(exec.Command("/bin/sh", "-c", script), o)
	assert.OK(t, err)
	t.Cleanup(p.Kill)
	return p
}

// eachOutput runs a test with the output in memory, and with the output in a file.
func eachOutput(t *testing.T, test func(*testing.T, Options)) {
	t.Run("memory", func(t *testing.T) { test(t, Options{}) })
	t.Run("file", func(t *testing.T) { test(t, Options{Log: filepath.Join(t.TempDir(), "log")}) })
}

// alive reports whether a process exists and is no zombie.
func alive(pid int) bool {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return err == nil && !strings.Contains(string(stat), ") Z ")
}

func TestAwaitLogSeesBothStreams(t *testing.T) {
	eachOutput(t, func(t *testing.T, o Options) {
		p := shell(t, "echo one; echo two >&2; exec sleep 600", o)
		assert.OK(t, p.AwaitLog(limited(t), "one\ntwo\n"))
		if !p.Running() || p.Err() != nil {
			t.Errorf("Running = %v and Err = %v, want true and nil", p.Running(), p.Err())
		}
	})
}

func TestAwaitLogEndsWithTheProcess(t *testing.T) {
	eachOutput(t, func(t *testing.T, o Options) {
		p := shell(t, "echo last words; exit 3", o)
		err := p.AwaitLog(limited(t), "never")
		if !errors.Is(err, ErrExited) || !strings.Contains(err.Error(), "exit status 3") || !strings.Contains(err.Error(), "last words") {
			t.Errorf("AwaitLog = %v, want ErrExited with the status and the output", err)
		}
		if p.Running() || p.ExitCode() != 3 {
			t.Errorf("Running = %v and ExitCode = %d, want false and 3", p.Running(), p.ExitCode())
		}
		assert.OK(t, p.AwaitLog(limited(t), "last words"))
	})
}

func TestExitEndsABlockedCheck(t *testing.T) {
	p := shell(t, "exec sleep 600", Options{})
	ctx := limited(t)
	err := p.Await(ctx, "an answer", func(ctx context.Context) error {
		p.Kill()
		<-ctx.Done()
		return ctx.Err()
	})
	if !errors.Is(err, ErrExited) || ctx.Err() != nil {
		t.Errorf("Await = %v, want ErrExited before the deadline", err)
	}
}

func TestAwaitEndsWithItsContext(t *testing.T) {
	p := shell(t, "exec sleep 600", Options{})
	ctx, cancel := context.WithCancel(t.Context())
	finding := errors.New("not yet")
	err := p.Await(ctx, "something", func(context.Context) error {
		cancel()
		return finding
	})
	if !errors.Is(err, context.Canceled) || !errors.Is(err, finding) || !p.Running() {
		t.Errorf("Await = %v and Running = %v, want Canceled with the check's error, and true", err, p.Running())
	}
}

func TestEachStartAppendsAndReadsItsOwnOutput(t *testing.T) {
	o := Options{Log: filepath.Join(t.TempDir(), "log")}
	<-shell(t, "echo old", o).Exited()
	p := shell(t, "echo new", o)
	<-p.Exited()
	if own, all := p.Output(), Tail(p.LogFile()); own != "new\n" || all != "old\nnew\n" {
		t.Errorf("the output is %q and the file has %q, want the new line and both lines", own, all)
	}
}

func TestTailIsBounded(t *testing.T) {
	eachOutput(t, func(t *testing.T, o Options) {
		p := shell(t, "seq 10000", o)
		<-p.Exited()
		if tail := p.Tail(); len(tail) != tailBytes || !strings.HasSuffix(tail, "\n10000\n") {
			t.Errorf("Tail = %q, want the last %d bytes", tail, tailBytes)
		}
	})
}

func TestStartFails(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "missing")
	if _, err := Start(exec.Command(missing), Options{}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("Start of a missing program = %v, want ErrNotExist", err)
	}
	if _, err := Start(exec.Command("/bin/sh"), Options{Log: filepath.Join(missing, "log")}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("Start with a log in a missing directory = %v, want ErrNotExist", err)
	}
}

func TestStop(t *testing.T) {
	p := shell(t, "trap 'exit 7' TERM; echo ready; while :; do sleep 0.01; done", Options{})
	assert.OK(t, p.AwaitLog(limited(t), "ready"))
	assert.OK(t, p.Stop(limited(t)))
	if code := p.ExitCode(); code != 7 {
		t.Errorf("ExitCode = %d, want the handler's 7", code)
	}
	assert.OK(t, p.Stop(limited(t)))
	if err := p.Signal(syscall.SIGTERM); !errors.Is(err, os.ErrProcessDone) {
		t.Errorf("Signal after Stop = %v, want ErrProcessDone", err)
	}
}

func TestStopKillsWhenItsContextEnds(t *testing.T) {
	p := shell(t, "trap '' TERM; echo ready; exec sleep 600", Options{})
	assert.OK(t, p.AwaitLog(limited(t), "ready"))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := p.Stop(ctx); !errors.Is(err, context.Canceled) || p.Running() || p.ExitCode() != -1 {
		t.Errorf("Stop = %v and Err = %v, want Canceled and a killed process", err, p.Err())
	}
}

func TestAtExitComesBeforeTheProcessIsReaped(t *testing.T) {
	var stat []byte
	p := shell(t, "exit 0", Options{AtExit: func(pid int) { stat, _ = os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid)) }})
	<-p.Exited()
	if !strings.Contains(string(stat), ") Z ") {
		t.Errorf("AtExit read %q, want the state of a zombie", stat)
	}
	if err := syscall.Kill(p.Pid(), 0); !errors.Is(err, syscall.ESRCH) {
		t.Errorf("a signal after the exit returned %v, want ESRCH", err)
	}
}

func TestProcessGroup(t *testing.T) {
	leads := func(p *Process) bool {
		group, err := syscall.Getpgid(p.Pid())
		assert.OK(t, err)
		return group == p.Pid()
	}
	if leads(shell(t, "exec sleep 600", Options{})) {
		t.Error("a process has its own group by default")
	}
	if !leads(shell(t, "exec sleep 600", Options{OwnGroup: true})) {
		t.Error("OwnGroup has no effect")
	}
	cmd := exec.Command("sleep", "600")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if !leads(Run(t, cmd)) {
		t.Error("the command's own attributes were lost")
	}
}

func TestRunKillsWhenTheTestEnds(t *testing.T) {
	var p *Process
	t.Run("inner", func(t *testing.T) { p = Run(t, exec.Command("sleep", "600")) })
	if p.Running() {
		t.Error("the process has outlived its test")
	}
}

// init keeps the main thread away from the tests, because Go never ends that thread.
func init() { runtime.LockOSThread() }

func TestProcessOutlivesTheCallersThread(t *testing.T) {
	cmd := exec.Command("cat")
	input, err := cmd.StdinPipe()
	assert.OK(t, err)
	var p *Process
	thread := make(chan int)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread ends with the goroutine
		p, err = Start(cmd, Options{})
		thread <- syscall.Gettid()
	}()
	task := fmt.Sprint("/proc/self/task/", <-thread)
	assert.OK(t, err)
	defer p.Kill()
	await.Until(t, "the end of the thread", func() bool {
		_, err := os.Stat(task)
		return err != nil
	})
	_, err = fmt.Fprintln(input, "still here")
	assert.OK(t, err)
	assert.OK(t, p.AwaitLog(limited(t), "still here"))
}

// parentEnv holds a log file's path. It makes TestKilledParent play the parent.
const parentEnv = "KEELSON_CHILD_PARENT"

func TestKilledParent(t *testing.T) {
	if log := os.Getenv(parentEnv); log != "" {
		attached, detached := shell(t, "exec sleep 600", Options{}), shell(t, "exec sleep 600", Options{Log: log, Detached: true})
		fmt.Println(attached.Pid(), detached.Pid(), "started")
		<-attached.Exited()
		return
	}
	cmd := exec.Command(os.Args[0], "-test.run=^TestKilledParent$")
	cmd.Env = append(cmd.Environ(), parentEnv+"="+filepath.Join(t.TempDir(), "log"))
	parent := Run(t, cmd)
	assert.OK(t, parent.AwaitLog(limited(t), "started"))
	var attached, detached int
	_, err := fmt.Sscan(parent.Output(), &attached, &detached)
	assert.OK(t, err)
	parent.Kill()
	await.Until(t, "the end of the attached process", func() bool { return !alive(attached) })
	if !alive(detached) {
		t.Fatal("the detached process has ended with its parent")
	}
	assert.OK(t, syscall.Kill(detached, syscall.SIGKILL))
}
