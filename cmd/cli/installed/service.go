package installed

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
)

const (
	unitName = "keelson.service"
	// showTimeout bounds a question to systemd.
	showTimeout = time.Minute
	properties  = "LoadState,UnitFileState,ActiveState,SubState,MainPID,StatusText,NRestarts,User,Group,ExecStart,Environment,EnvironmentFiles,UnsetEnvironment"
)

// errMasked says that systemd refuses to start the service.
var errMasked = errors.New("keelson.service is masked. Run: systemctl unmask keelson")

// errBadUnit says that the unit has a setting which systemd refuses.
var errBadUnit = errors.New("systemd cannot load keelson.service")

var errNoService = errors.New("with --dir there is no service")

// Systemctl runs the machine's systemctl. It is Program.Systemctl outside of tests.
func Systemctl(ctx context.Context, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, "systemctl", append([]string{"--no-ask-password"}, args...)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // the caller decides what Ctrl-C ends
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if text := strings.Join(strings.Fields(stderr.String()), " "); err != nil && text != "" {
		err = errors.New(strings.TrimSuffix(text, "."))
	}
	return string(out), err
}

func (p *Layout) systemctl(ctx context.Context, args ...string) (string, error) {
	if !p.UnderSystemd {
		return "", errNoService
	}
	out, err := p.program.Systemctl(ctx, append(args, unitName)...)
	if err != nil && ctx.Err() != nil {
		err = ctx.Err()
	}
	if err != nil {
		return "", fmt.Errorf("systemctl %s keelson: %w", args[0], err)
	}
	return out, nil
}

// unit has the output of "systemctl show". Some properties have several lines.
type unit map[string][]string

func (u unit) one(name string) string { return strings.Join(u[name], " ") }

func (p *Layout) show(ctx context.Context) (unit, error) {
	ctx, cancel := context.WithTimeout(ctx, showTimeout)
	defer cancel()
	out, err := p.systemctl(ctx, "show", "--property="+properties)
	switch {
	case err != nil && (ctx.Err() != nil || !p.UnderSystemd):
		return nil, err
	case err != nil:
		return nil, fmt.Errorf("%w, or systemd does not run (%v). Without systemd, give --dir", ErrNotInstalled, err)
	}
	u := unit{}
	for line := range strings.Lines(out) {
		if name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "="); value != "" {
			u[name] = append(u[name], value)
		}
	}
	switch state := u.one("LoadState"); state {
	case "loaded":
		return u, nil
	case "not-found", "": // in a chroot, systemctl prints nothing
		return nil, fmt.Errorf("%w: install the package, or give --dir", ErrNotInstalled)
	case "masked":
		return u, errMasked
	default:
		return u, fmt.Errorf("%w (%s). See: systemctl status keelson", errBadUnit, state)
	}
}

// State is what systemd knows of the service.
type State struct {
	// Active and Sub are systemd's ActiveState and SubState, such as "activating" and "auto-restart".
	Active, Sub string
	// PID is the server's process, or 0.
	PID int
	// Status is what the server has last told systemd, such as what it waits for.
	Status string
	// Restarts counts how often systemd has started the server again after a failure.
	Restarts int
	// Disabled is set if the service does not start at a boot.
	Disabled bool
}

// Stopped reports whether no server runs, and systemd will start none by itself.
func (s State) Stopped() bool { return s.Active == "inactive" || s.Active == "failed" }

// Failed reports whether the server has exited with an error. systemd may be about to start it again.
func (s State) Failed() bool { return s.Active == "failed" || strings.HasPrefix(s.Sub, "auto-restart") }

// Restarting reports whether systemd starts the server again after a failure, and the server is not ready yet.
func (s State) Restarting() bool { return s.Active == "activating" && s.Restarts > 0 }

// State asks systemd. It returns ErrNotInstalled if there is no service. With errMasked and errBadUnit it returns the state too.
func (p *Layout) State(ctx context.Context) (State, error) {
	u, err := p.show(ctx)
	if u == nil {
		return State{}, err
	}
	s := State{Disabled: u.one("UnitFileState") == "disabled", Active: u.one("ActiveState"), Sub: u.one("SubState"), Status: u.one("StatusText")}
	s.PID, _ = strconv.Atoi(u.one("MainPID")) // a missing number is 0
	s.Restarts, _ = strconv.Atoi(u.one("NRestarts"))
	return s, err
}

// Active reports whether the service runs, starts, stops, or waits for a restart. It is false with --dir.
func (p *Layout) Active(ctx context.Context) (bool, error) {
	if !p.UnderSystemd {
		return false, nil
	}
	s, err := p.State(ctx)
	return err == nil && !s.Stopped(), err
}

// Start enables the service and starts it. It does not wait for the server, which may wait for others without end: poll State.
func (p *Layout) Start(ctx context.Context) error {
	if _, err := p.systemctl(ctx, "enable"); err != nil {
		return err
	}
	return p.Resume(ctx)
}

// Resume is Start for a service that must stay enabled or disabled, as it is.
func (p *Layout) Resume(ctx context.Context) error {
	_, _ = p.systemctl(ctx, "reset-failed") // lifts the limit on starts. It fails if systemd has not loaded the unit
	_, err := p.systemctl(ctx, "start", "--no-block")
	return err
}

// Stop stops the service, and returns when the server has exited.
func (p *Layout) Stop(ctx context.Context) error {
	_, err := p.systemctl(ctx, "stop")
	return err
}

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
			why := fmt.Sprintf("%.600s", human.Escape(cmp.Or(lastError(said), exit, text)))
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
