package load

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

// sampleEvery is how often the memory of a process, or the end of a log, is read.
const sampleEvery = 10 * time.Millisecond

// cost is the time of a task, and the peak of the anonymous memory of its process in bytes.
type cost struct{ seconds, peak float64 }

// costOf runs a task, and samples the memory of a process meanwhile. The kernel keeps no peak of the anonymous memory.
func costOf(pid int, task func() error) (c cost, _ error) {
	done, began := make(chan error, 1), time.Now()
	go func() { done <- task() }()
	for {
		if anonymous, err := server.ReadAnonymous(pid); err == nil { // a command's process ends just before the task
			c.peak = max(c.peak, float64(anonymous))
		}
		select {
		case err := <-done:
			if c.seconds = time.Since(began).Seconds(); err == nil && c.peak == 0 {
				err = fmt.Errorf("%w: the memory of process %d", server.ErrNoFigure, pid)
			}
			return c, err
		case <-time.After(sampleEvery):
		}
	}
}

// commandCost runs a command of the server's binary, with the server's environment.
func (r *Run) commandCost(ctx context.Context, args ...string) (cost, error) {
	var out bytes.Buffer
	cmd := exec.CommandContext(ctx, r.Spec.Binary, args...)
	cmd.Env, cmd.Stdout, cmd.Stderr = append(cmd.Environ(), r.Spec.Env...), &out, &out
	if err := cmd.Start(); err != nil {
		return cost{}, err
	}
	c, err := costOf(cmd.Process.Pid, cmd.Wait)
	if err != nil {
		return c, fmt.Errorf("%q: %w: %s", args, err, &out)
	}
	return c, nil
}

// uncacheAll evicts the files of a server's store from the page cache.
func uncacheAll(dir string) error {
	names, _, err := filesIn(server.DataDir(dir))
	for _, name := range names {
		if evictErr := server.Uncache(name); !os.IsNotExist(evictErr) { // the server may remove a file meanwhile
			err = firstError(err, evictErr)
		}
	}
	return err
}

// serverLog is the part of a log file that follows an offset.
type serverLog struct {
	path   string
	offset int
}

// followLog returns what the run's servers will log from now on.
func (r *Run) followLog() serverLog {
	data, _ := os.ReadFile(r.LogFile) // the first server creates the file
	return serverLog{r.LogFile, len(data)}
}

type logLine struct{ Msg, Took string }

// await returns the first line with a message.
func (l serverLog) await(ctx context.Context, n *node, message string) (logLine, error) {
	for {
		data, err := os.ReadFile(l.path)
		if err != nil {
			return logLine{}, err
		}
		for text := range bytes.Lines(data[l.offset:]) {
			var line logLine
			if bytes.Contains(text, []byte(message)) && json.Unmarshal(text, &line) == nil && line.Msg == message {
				return line, nil
			}
		}
		if err := n.rest(ctx, sampleEvery); err != nil {
			return logLine{}, fmt.Errorf("wait for %q in %s: %w", message, l.path, err)
		}
	}
}
