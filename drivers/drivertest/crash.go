package drivertest

import (
	"bufio"
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/internal/testing/testseed"
)

// childEnv is the environment variable that passes the log's location to the child process.
const childEnv = "KEELSON_DRIVERTEST_PLACE"

// linePrefix distinguishes the child's reports from other output.
const linePrefix = "drivertest: "

// crashRounds is how many child processes the crash test starts and kills, all on the same log.
const crashRounds = 12

// testCrash checks that every acknowledged batch survives when the writing process is killed at a random moment.
// The batch in flight must survive completely or not at all. With Harness.ScrubsReturn, the crash may undo the last scrubs.
// With Harness.Lazy the rule is weaker: the log may fall back to any state that it has had since the last save.
func testCrash(t *testing.T, h Harness) {
	f := newFixture(t, h)
	for round := range sweep.Count(crashRounds) {
		if err := f.l.Close(); err != nil {
			t.Fatal(err)
		}
		lines := f.runAndKill(f.rand.IntN(200))
		f.l = f.open()
		f.replay(lines)
		f.compare()
		f.grow(1, 3)
		if t.Failed() {
			t.Fatalf("round %d; the child's last lines: %q", round, lines[max(0, len(lines)-5):])
		}
	}
	f.finish()
}

// runAndKill starts a child process, kills it once it has printed more than the given number of reports, and returns all its reports.
func (f *fixture) runAndKill(after int) []string {
	f.Helper()
	// The child runs only the test function that called Run.
	root := f.Name()[:strings.LastIndexByte(f.Name(), '/')]
	parts := strings.Split(root, "/")
	for i := range parts {
		parts[i] = "^" + parts[i] + "$"
	}
	cmd := exec.Command(os.Args[0], "-test.run="+strings.Join(parts, "/"), "-test.count=1")
	// Each child gets its own seed, so that its batch IDs differ from all earlier ones.
	cmd.Env = append(os.Environ(), childEnv+"="+f.place, fmt.Sprint("TEST_SEED=", f.rand.Uint64()))
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		f.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		f.Fatal(err)
	}
	var lines, other []string
	killed := false
	for s := bufio.NewScanner(stdout); s.Scan(); {
		line, ok := strings.CutPrefix(s.Text(), linePrefix)
		if !ok {
			other = append(other, s.Text())
			continue
		}
		lines = append(lines, line)
		if len(lines) > after && !killed {
			killed = true
			if !f.h.Shared {
				_, err := f.h.Open(f.place)
				f.wantError("open a log that another process has open", err, drivers.ErrLocked)
			}
			if err := cmd.Process.Kill(); err != nil {
				f.Fatal(err)
			}
		}
	}
	err = cmd.Wait()
	if !killed {
		f.Fatalf("the child ended by itself: %v\n%s\n%s", err, strings.Join(other, "\n"), stderr.String())
	}
	return lines
}

// replay updates the model with the operations that the child reported. If the crash allows several outcomes, replay chooses the one
// that matches the log.
func (f *fixture) replay(lines []string) {
	f.Helper()
	switch {
	case f.h.Lazy:
		f.replayLazy(lines)
		return
	case f.h.ScrubsReturn:
		f.replayAppends(lines)
		return
	}
	var doing string
	for _, line := range lines {
		if line != "done" {
			doing = line
			continue
		}
		f.apply(doing)
		doing = ""
	}
	if doing == "" || f.same() {
		return
	}
	// The unacknowledged operation changed the log, so it must have taken effect completely.
	f.apply(doing)
}

// replayLazy applies the child's operations to the model, up to the last completed save. It then applies further operations, one at a
// time, until the model matches the log.
func (f *fixture) replayLazy(lines []string) {
	f.Helper()
	saved := 0
	for i := range lines {
		if lines[i] == "done" && lines[i-1] == "save" {
			saved = i
		}
	}
	for i, line := range lines {
		if i >= saved && f.same() {
			return
		}
		if line != "done" {
			f.apply(line)
		}
	}
}

// replayAppends applies the child's appends to the model. It then applies the scrubs in order, until the model matches the log.
func (f *fixture) replayAppends(lines []string) {
	f.Helper()
	var scrubs []string
	for i, line := range lines {
		switch done := i+1 < len(lines); {
		case strings.HasPrefix(line, "scrub"):
			scrubs = append(scrubs, line)
		case line != "done" && (done || f.bounds().End != f.want.end()):
			f.apply(line)
		}
	}
	for len(scrubs) > 0 && !f.same() {
		f.apply(scrubs[0])
		scrubs = scrubs[1:]
	}
}

// same reports whether the log's bounds and entries match the model.
func (f *fixture) same() bool {
	if f.bounds() != f.want.bounds() {
		return false
	}
	got, err := scan(f.Context(), f.l, drivers.ScanOptions{})
	return err == nil && equalEntries(got, f.want.entries(drivers.ScanOptions{})) == nil
}

// apply applies one report of the child to the model.
func (f *fixture) apply(line string) {
	f.Helper()
	op, arg, _ := strings.Cut(line, " ")
	switch op {
	case "append":
		var id drivers.BatchID
		if _, err := hex.Decode(id[:], []byte(arg)); err != nil {
			f.Fatalf("%q: %v", line, err)
		}
		f.want.append(batchOf(id))
	case "scrub":
		var positions []int64
		for r := strings.NewReader(arg); r.Len() > 0; {
			var p int64
			if _, err := fmt.Fscan(r, &p); err != nil {
				f.Fatalf("%q: %v", line, err)
			}
			positions = append(positions, p)
		}
		f.want.scrub(positions)
	case "defragment", "save":
	default:
		f.Fatalf("the child reports %q", line)
	}
}

// child writes until it is killed. It reports the start and the end of each operation.
func child(t *testing.T, h Harness, place string) {
	l, err := h.Open(place)
	if err != nil {
		t.Fatalf("open: %v", err)
	}
	bounds, err := l.ReadIndex(context.Background())
	if err != nil {
		t.Fatalf("read index: %v", err)
	}
	w := childWriter{l: l, end: bounds.End, rand: rand.New(rand.NewPCG(testseed.Value(), 0))}
	for {
		if err := w.step(context.Background()); err != nil {
			t.Fatal(err)
		}
	}
}

type childWriter struct {
	l    drivers.Log
	end  drivers.End
	rand *rand.Rand
}

func (w *childWriter) step(ctx context.Context) error {
	switch k := w.rand.IntN(100); {
	case k < 15 && w.end.Position > 1:
		return w.scrub(ctx)
	case k < 17:
		if d, ok := w.l.(drivers.Defragmenter); ok {
			return w.report("defragment", func() error { return d.Defragment(ctx) })
		}
	case k < 27:
		if s, ok := w.l.(Saver); ok {
			return w.report("save", func() error { return s.Save(ctx) })
		}
	}
	b := newBatch(w.rand, 1+w.rand.IntN(10), 200)
	switch w.rand.IntN(30) {
	case 0:
		b = newBatch(w.rand, 1000, 50)
	case 1:
		b = newBatch(w.rand, 3, 200_000)
	}
	if err := w.report(fmt.Sprintf("append %x", b.ID), func() error { return w.l.Append(ctx, w.end, b) }); err != nil {
		return err
	}
	w.end = drivers.End{Position: w.end.Position + int64(len(b.Entries)), Batch: b.ID}
	return nil
}

func (w *childWriter) scrub(ctx context.Context) error {
	var positions []int64
	first := 1 + w.rand.Int64N(w.end.Position-1)
	for p := first; p < min(w.end.Position, first+300); p += 1 + w.rand.Int64N(3) {
		positions = append(positions, p)
	}
	line := strings.Trim(fmt.Sprint(positions), "[]")
	return w.report("scrub "+line, func() error { return w.l.Scrub(ctx, positions) })
}

// report prints the operation's description, runs the operation, and prints "done".
func (w *childWriter) report(what string, do func() error) error {
	if _, err := fmt.Println(linePrefix + what); err != nil {
		return err
	}
	if err := do(); err != nil {
		return errors.Join(errors.New(what), err)
	}
	_, err := fmt.Println(linePrefix + "done")
	return err
}
