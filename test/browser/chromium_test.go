package browser

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"os"
	"os/exec"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// answerTimeout limits each wait for Chromium. It is generous because the machine may be busy.
const answerTimeout = 2 * time.Minute

type object = map[string]any

// message is a message from Chromium: an answer if it has an ID, and otherwise an event.
type message struct {
	ID                    int
	Method                string
	Params, Result, Error json.RawMessage
}

// chromium is a browser with one tab.
type chromium struct {
	to, from *os.File
	answers  *bufio.Reader
	session  string
	id       int
	events   []message // since the last page was opened
}

// startChromium starts the program that CHROMIUM names, or else chromium. That browser can resolve no host name.
func startChromium(t *testing.T) *chromium {
	t.Helper()
	theirIn, to, err := os.Pipe()
	assert.OK(t, err)
	from, theirOut, err := os.Pipe()
	assert.OK(t, err)
	// Not t.TempDir: its cleanup fails if a dying child of Chromium still writes.
	profile, err := os.MkdirTemp("", "chromium")
	assert.OK(t, err)
	cmd := exec.Command(cmp.Or(os.Getenv("CHROMIUM"), "chromium"), "--headless", "--remote-debugging-pipe", "--user-data-dir="+profile,
		"--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync",
		"--disable-dev-shm-usage", "--hide-scrollbars", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "about:blank")
	if os.Geteuid() == 0 {
		cmd.Args = append(cmd.Args, "--no-sandbox") // Chromium does not start as root without it
	}
	var output bytes.Buffer
	cmd.Stderr, cmd.ExtraFiles, cmd.WaitDelay = &output, []*os.File{theirIn, theirOut}, time.Second
	cmd.Env, cmd.SysProcAttr = append(cmd.Environ(), "TMPDIR="+profile), &syscall.SysProcAttr{Setpgid: true}
	if err := cmd.Start(); err != nil {
		t.Fatalf("%v: make chromium installs it", err)
	}
	_, _ = theirIn.Close(), theirOut.Close()
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
		_, _, _, _ = cmd.Wait(), to.Close(), from.Close(), os.RemoveAll(profile)
		if t.Failed() {
			t.Logf("Chromium's output:\n%s", &output)
		}
	})
	c := &chromium{to: to, from: from, answers: bufio.NewReader(from)}
	var tab struct{ TargetID, SessionID string }
	c.call(t, "Target.createTarget", object{"url": "about:blank"}, &tab)
	c.call(t, "Target.attachToTarget", object{"targetId": tab.TargetID, "flatten": true}, &tab)
	c.session = tab.SessionID
	for _, domain := range []string{"Page", "Network", "Log"} {
		c.call(t, domain+".enable", object{}, nil)
	}
	c.call(t, "Page.setLifecycleEventsEnabled", object{"enabled": true}, nil)
	return c
}

// call calls a method of the DevTools protocol. It decodes the answer into result, unless that is nil.
func (c *chromium) call(t *testing.T, method string, params object, result any) {
	t.Helper()
	c.id++
	request := object{"id": c.id, "method": method, "params": params}
	if c.session != "" {
		request["sessionId"] = c.session
	}
	text, err := json.Marshal(request)
	assert.OK(t, err)
	_, err = c.to.Write(append(text, 0))
	assert.OK(t, err)
	m := c.next(t)
	for m.ID != c.id {
		m = c.next(t)
	}
	if m.Error != nil {
		t.Fatalf("%s: %s", method, m.Error)
	}
	if result != nil {
		assert.OK(t, json.Unmarshal(m.Result, result))
	}
}

func (c *chromium) next(t *testing.T) (m message) {
	t.Helper()
	assert.OK(t, c.from.SetReadDeadline(time.Now().Add(answerTimeout)))
	text, err := c.answers.ReadBytes(0)
	assert.OK(t, err)
	assert.OK(t, json.Unmarshal(text[:len(text)-1], &m))
	if m.ID == 0 {
		c.events = append(c.events, m)
	}
	if m.Method == "Page.javascriptDialogOpening" {
		t.Fatalf("a script has opened a dialog: %s", m.Params)
	}
	return m
}

// open loads a page, and waits until it is complete.
func (c *chromium) open(t *testing.T, url string) {
	t.Helper()
	c.events = nil
	var load struct{ LoaderID, ErrorText string }
	c.call(t, "Page.navigate", object{"url": url}, &load)
	if load.ErrorText != "" {
		t.Fatalf("open %s: %s", url, load.ErrorText)
	}
	for !slices.ContainsFunc(c.events, func(m message) bool {
		var e struct{ Name, LoaderID string }
		return m.Method == "Page.lifecycleEvent" && json.Unmarshal(m.Params, &e) == nil && e.Name == "load" && e.LoaderID == load.LoaderID
	}) {
		c.next(t)
	}
}

// eval returns the value of an expression in the page. The page's policy does not apply to the expression itself.
func eval[T any](t *testing.T, c *chromium, expression string) T {
	t.Helper()
	var answer struct {
		Result           struct{ Value T }
		ExceptionDetails json.RawMessage
	}
	c.call(t, "Runtime.evaluate", object{"expression": expression, "returnByValue": true, "awaitPromise": true}, &answer)
	if answer.ExceptionDetails != nil {
		t.Fatalf("%s: %s", expression, answer.ExceptionDetails)
	}
	return answer.Result.Value
}
