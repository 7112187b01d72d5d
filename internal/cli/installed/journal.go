package installed

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/printable"
)

// Journalctl runs the machine's journalctl. It is Program.Journalctl outside of tests.
func Journalctl(ctx context.Context, args ...string) (string, error) {
	out, err := exec.CommandContext(ctx, "journalctl", args...).Output()
	return string(out), err
}

// Failure is a run of the service that has failed.
type Failure struct {
	At time.Time
	// Why is the server's last error, or else what systemd says.
	Why string
	// Started is set if the server failed only after it had become ready.
	Started bool
}

// Failures returns the latest failures since the boot, the oldest first. It returns none if the caller may not read the journal.
func (p *Layout) Failures(ctx context.Context) (all []Failure) {
	if p.program.Journalctl == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, showTimeout)
	defer cancel()
	out, _ := p.program.Journalctl(ctx, "--unit="+unitName, "--boot", "--lines=5000", "--all", "--output=json", // a panic has many lines
		"--output-fields=MESSAGE,_PID,UNIT_RESULT,EXIT_CODE,JOB_TYPE")
	var said []string
	var exit string
	var started bool
	for line := range strings.Lines(out) {
		var e struct {
			Message string `json:"MESSAGE"`
			PID     string `json:"_PID"`
			Result  string `json:"UNIT_RESULT"`
			Code    string `json:"EXIT_CODE"`
			Job     string `json:"JOB_TYPE"`
			Micros  int64  `json:"__REALTIME_TIMESTAMP,string"`
		}
		if json.Unmarshal([]byte(line), &e) != nil { // the message is not text
			continue
		}
		switch text := strings.TrimPrefix(e.Message, unitName+": "); {
		case e.PID != "1", e.Code == "" && e.Result == "" && strings.HasPrefix(text, "Failed to ") && e.Job == "":
			said = append(said, text)
		case e.Code != "":
			if exit = text; e.Code != "exited" { // a server that is killed does not know why
				said = nil
			}
		case e.Result != "":
			if e.Result == "oom-kill" {
				exit = "the kernel killed it for lack of memory"
			}
			why := fmt.Sprintf("%.600s", printable.Escape(cmp.Or(lastError(said), exit, text)))
			if e.Result != "start-limit-hit" && (exit != "" || e.Result != "exit-code") { // systemd repeats the result when it gives up
				all = append(all, Failure{time.UnixMicro(e.Micros), strings.TrimRight(why, ". "), started})
			}
			said, exit = nil, ""
		case strings.HasPrefix(text, "Starting "):
			said, exit, started = nil, "", false
		case strings.HasPrefix(text, "Started "):
			started = true
		}
	}
	return all
}

// lastError returns what explains an exit, from the lines of one run.
func lastError(lines []string) string {
	const mostLines = 3
	for _, line := range lines {
		if strings.HasPrefix(line, "panic: ") || strings.HasPrefix(line, "fatal error: ") {
			return line
		}
	}
	var plain []string
	for _, line := range slices.Backward(lines) {
		var record struct{ Level, Msg, Error string }
		if json.Unmarshal([]byte(line), &record) != nil {
			if plain = slices.Insert(plain, 0, strings.TrimRight(line, ". ")); len(plain) < mostLines {
				continue
			}
		} else if len(plain) == 0 && strings.EqualFold(record.Level, "error") {
			return cmp.Or(record.Error, record.Msg)
		}
		break
	}
	return strings.Join(plain, ". ")
}
