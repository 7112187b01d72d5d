package cli

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

// terminal is a pseudo-terminal in which keelson runs.
type terminal struct {
	t           *testing.T
	outer, tty  *os.File
	before      unix.Termios
	cmd         *exec.Cmd
	mu          sync.Mutex
	transmitted []byte
}

// inTerminal runs TestTopLive's process with the arguments, in a terminal of 80x24.
func inTerminal(t *testing.T, args string, environ ...string) *terminal {
	t.Helper()
	p := &terminal{t: t, outer: nodetest.Must[*os.File](t)(os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0))}
	t.Cleanup(func() { p.outer.Close() })
	if err := unix.IoctlSetPointerInt(int(p.outer.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	number := nodetest.Must[uint32](t)(unix.IoctlGetUint32(int(p.outer.Fd()), unix.TIOCGPTN))
	p.tty = nodetest.Must[*os.File](t)(os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0))
	t.Cleanup(func() { p.tty.Close() })
	p.resize(80, 24)
	p.before = p.modes()
	p.cmd = exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestTopLive$")
	p.cmd.Env = append([]string{"RUN_MAIN=" + args, "TERM=xterm-256color", "LANG=C.UTF-8"}, environ...)
	p.cmd.Stdin, p.cmd.Stdout, p.cmd.Stderr = p.tty, p.tty, p.tty
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		for buffer := make([]byte, 4096); ; {
			n, err := p.outer.Read(buffer)
			if err != nil {
				return
			}
			p.mu.Lock()
			p.transmitted = append(p.transmitted, buffer[:n]...)
			p.mu.Unlock()
		}
	}()
	t.Cleanup(func() {
		if text := p.output(); t.Failed() {
			t.Logf("the output ends with %q", text[max(0, len(text)-4000):])
		}
	})
	return p
}

func (p *terminal) modes() unix.Termios {
	return *nodetest.Must[*unix.Termios](p.t)(unix.IoctlGetTermios(int(p.tty.Fd()), unix.TCGETS))
}

func (p *terminal) resize(width, height uint16) {
	if err := unix.IoctlSetWinsize(int(p.outer.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Col: width, Row: height}); err != nil {
		p.t.Fatal(err)
	}
}

func (p *terminal) output() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return string(p.transmitted)
}

func (p *terminal) press(keys string) { nodetest.Must[int](p.t)(p.outer.WriteString(keys)) }

func (p *terminal) awaitOutput(parts ...string) {
	p.t.Helper()
	await.Until(p.t, fmt.Sprintf("the output %q", parts), func() bool { return hasAll(p.output(), parts...) })
}

var (
	controlSequence = regexp.MustCompile(`\x1b(\[[ -?]*[@-~]|\(B|\].*?\x1b\\)`)
	colorSequence   = regexp.MustCompile(`\x1b\[(3[0-8]|9[0-7])[;m]`)
)

// awaitScreen presses keys, and waits until the screen has the parts. Ctrl-L makes the view send all cells, not only the changed ones.
func (p *terminal) awaitScreen(keys string, parts ...string) {
	p.t.Helper()
	p.awaitOutput("quit")
	from, asked := len(p.output()), 0
	p.press(keys)
	await.Until(p.t, fmt.Sprintf("the screen %q", parts), func() bool {
		text := p.output()
		if len(text) > asked {
			asked = len(text)
			p.press("\f")
		}
		return hasAll(controlSequence.ReplaceAllString(text[from:], ""), parts...)
	})
}

// awaitEnd checks that the program succeeds, and leaves the terminal as it was.
func (p *terminal) awaitEnd() {
	p.t.Helper()
	p.awaitOutput("\x1b[?1049l") // leaves the alternate screen
	if err := p.cmd.Wait(); err != nil || p.modes() != p.before {
		p.t.Errorf("got error %v and the modes %+v, want %+v", err, p.modes(), p.before)
	}
}

func TestTopLive(t *testing.T) {
	if args := os.Getenv("RUN_MAIN"); args != "" {
		os.Args = append([]string{"keelson"}, strings.Fields(args)...)
		Main()
	}
	members := nodetest.NewMembers(t, 1)
	node, stop := members.StartOne(t, 0, "--quota-backend-bytes=1GB")
	nodetest.AwaitReady(t, node)
	c := nodetest.ClientAs(t, "", members.Clients[0])
	writeObjects(t, c, "/registry/secrets/a/s%d", "maker", 5)
	writeObjects(t, c, "/registry/configmaps/b/\x1b]0;title\a", "looper", 3)
	args := "top --interval=100ms --endpoints=" + members.Clients[0]

	p := inTerminal(t, args)
	p.awaitScreen("", "of 1.0 GB", "/registry/secrets/", `\x1b]0;title\a"`, "changes data.n", "[1 Overview]")
	p.awaitScreen("2\r", "SPACE in /registry/secrets/ ", "B  /registry/secrets/a/ ")
	p.awaitScreen(" ", "/registry/secrets/a/s4")
	p.awaitScreen("\x1b[D\x1b[D\x1b[B\x1b[C", "B  /registry/configmaps/b/ ")
	p.awaitScreen("3", "HOT KEYS", "█")
	p.awaitScreen("\t", "WATCHES", "127.0.0.1", "FIELD MANAGERS")
	p.resize(12, 2)
	p.awaitScreen("1", "q quit [1 Ov")
	p.resize(100, 40)
	p.awaitOutput("\x1b[40;1H")
	stop()
	p.awaitScreen("", "No response since", "/registry/secrets/")
	if !colorSequence.MatchString(p.output()) || strings.Contains(p.output(), "\x1b]0;title") {
		t.Error("the output has no color, or has a key's escape sequence")
	}
	node, stop = members.StartOne(t, 0, "--quota-backend-bytes=3GB")
	nodetest.AwaitReady(t, node)
	p.awaitScreen("", "of 3.0 GB")
	p.press("\xff\xe9xxq") // a terminal in Latin-1 sends bytes that are no UTF-8
	p.awaitEnd()

	for _, environ := range []string{"TERM=dumb", "TERM=unknown"} {
		p = inTerminal(t, args, environ)
		p.awaitOutput("WHO")
		if err := p.cmd.Wait(); err != nil || strings.Contains(p.output(), "\x1b") {
			t.Errorf("%s: got error %v and %q, want a plain table", environ, err, p.output())
		}
	}

	p = inTerminal(t, args)
	p.awaitOutput("quit")
	if err := p.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	p.awaitEnd()

	p = inTerminal(t, args, "NO_COLOR=1")
	p.awaitOutput("quit")
	stop()
	p.awaitScreen("", "No response since")
	p.press("\x03")
	p.awaitEnd()
	if colorSequence.MatchString(p.output()) {
		t.Error("the output has colors, despite NO_COLOR")
	}
}
