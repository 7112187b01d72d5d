package installed

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file finds what keeps keelson.service from starting: what systemd says about the unit, and the errors in its settings and their
// files. It does not predict what systemd would do with the unit. A start shows that, and the journal then has the error.

// A service keeps restarting if it has failed so often in that time.
const (
	loopFailures = 3
	loopTime     = 10 * time.Minute
)

// Service is keelson.service on this machine.
type Service struct {
	*Layout
	State
	Options config.Options
	// Unread says why the options are unknown.
	Unread error
	// launch is the zero value if the unit or its files of variables cannot be read.
	launch Launch
}

// Running has the directories of the server that runs. Each may be empty.
type Running struct {
	DataDir, PKIDir string
	// HasData is set if the server serves. A spare has no data directory.
	HasData bool
}

// FindService asks systemd. It returns nil if the machine has no such service.
func FindService(ctx context.Context, p *command.Program) *Service {
	place, err := At(p, "")
	if err != nil {
		return nil
	}
	s := &Service{Layout: place}
	if s.State, err = place.State(ctx); err != nil && !errors.Is(err, errMasked) && !errors.Is(err, errBadUnit) {
		return nil
	}
	if s.launch, s.Unread = s.Launch(); s.Unread == nil {
		s.Options, s.Unread = s.launch.Options()
	}
	return s
}

// Obstacles returns the first reason for which the next start would fail, or would not take place. running is nil for a stopped server.
func (s *Service) Obstacles(ctx context.Context, running *Running) []condition.Condition {
	found := s.faults(ctx, running)
	// After a quote that is not closed, a value has the lines of other variables. They may be secret, and the text may quote them.
	if name := s.launch.multiline; len(found) > 0 && name != "" {
		return unsafeRestart("the value of "+name+" has several lines, as after a quote that is not closed", remedy.Correct(s.launch.multilineFile))
	}
	if len(found) == 0 {
		found = s.failure(ctx, running)
	}
	if len(found) == 0 && running != nil && s.Disabled {
		return unsafeRestart("keelson.service is disabled, so it does not start when the machine boots", remedy.Run("enable it", "systemctl", "enable", "keelson"))
	}
	return found[:min(len(found), 1)]
}

// faults returns those of the unit and of the settings.
func (s *Service) faults(ctx context.Context, running *Running) []condition.Condition {
	const fails = "the next start would fail: "
	invalid, isInvalid := errors.AsType[invalidError](s.Unread)
	unusable, isUnusable := errors.AsType[envFileError](s.Unread)
	switch {
	case errors.Is(s.Unread, errMasked):
		return unsafeRestart("keelson.service is masked, so systemd refuses to start it", remedy.Run("allow that", "systemctl", "unmask", "keelson"))
	case errors.Is(s.Unread, errBadUnit):
		return unsafeRestart(errBadUnit.Error(), remedy.Run("see why", "systemd-analyze", "verify", unitName))
	case isInvalid && !errors.Is(invalid.Cause, fs.ErrPermission):
		return unsafeRestart(fails+invalid.Cause.Error(), repair(invalid.File))
	case isUnusable:
		return unsafeRestart(fails+unusable.Error(), repair(unusable.Path))
	case running != nil && running.PKIDir != "" && (errors.Is(s.Unread, ErrNoSettings) || s.Unread == nil && s.Options.PKIDir == ""):
		return unsafeRestart("the next start would not find the server's settings, because "+s.EnvFile+" no longer has ETCD_CONFIG_FILE="+s.ConfigFile,
			remedy.Correct(s.EnvFile))
	case s.Unread != nil: // this user may not read the settings, or the unit is unusual
		return nil
	case running == nil || running.DataDir == "":
	case filepath.IsAbs(s.Options.DataDir) && !sameFile(running.DataDir, s.Options.DataDir):
		return unsafeRestart("the next start would use the data directory " + s.Options.DataDir + ", but the server's data is in " + running.DataDir)
	case running.HasData && isAbsent(running.DataDir): // the service may keep a mount that the machine has lost
		return unsafeRestart("the next start would not find " + running.DataDir + ", which the running server uses")
	}
	if os.Geteuid() != 0 { // the service may read files that the caller may not
		return nil
	}
	next := server.NextStart{Options: s.Options, Getenv: s.launch.Getenv, Runs: running != nil}
	if file := s.fileOf(s.launch); file != theUnit {
		next.File = file
	}
	return next.Obstacles(ctx)
}

// repair returns the step for a file of settings that cannot be used.
func repair(file string) remedy.Step {
	if file != theUnit && isAbsent(file) {
		return remedy.PutBack(file)
	}
	return remedy.Correct(file)
}

// failure quotes the journal if the service has failed, or keeps restarting.
func (s *Service) failure(ctx context.Context, running *Running) []condition.Condition {
	failed := running == nil && (s.Failed() || s.Restarting())
	if !failed && (running == nil || s.Restarts < loopFailures) {
		return nil
	}
	text, all := "keelson.service has failed", s.Failures(ctx)
	if !failed {
		if s.State.Active == "active" { // this start has succeeded, so whatever kept earlier ones from that is gone
			all = slices.DeleteFunc(all, func(f Failure) bool { return !f.Started })
		}
		if len(all) < loopFailures || time.Since(all[len(all)-loopFailures].At) > loopTime {
			return nil
		}
		text = fmt.Sprintf("keelson.service keeps restarting, %d times so far", s.Restarts)
	}
	if len(all) > 0 {
		text += ": " + all[len(all)-1].Why
	}
	return unsafeRestart(text, remedy.Run("see the end of its log", "journalctl", "--unit=keelson", "--lines=30", "--no-pager"))
}

// IsNew reports whether the package is as it was installed. A start would then create a new store, which is wrong for a machine of a cluster.
func (s *Service) IsNew() bool {
	known := s.launch.layout != nil
	return known && !s.launch.Edited && isAbsent(s.DataDir)
}

func sameFile(a, b string) bool {
	first, errFirst := os.Stat(a)
	second, errSecond := os.Stat(b)
	return filepath.Clean(a) == filepath.Clean(b) || errors.Is(errFirst, fs.ErrPermission) || errFirst == nil && errSecond == nil && os.SameFile(first, second)
}

func isAbsent(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// unsafeRestart returns a condition with one way, or with none if there are no steps.
func unsafeRestart(text string, steps ...remedy.Step) []condition.Condition {
	c := condition.Condition{Name: condition.RestartUnsafe, Text: text}
	if len(steps) > 0 {
		c.Plan = remedy.Do(steps...)
	}
	return []condition.Condition{c}
}
