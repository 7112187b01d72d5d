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

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// This file decides what the next start of keelson.service would do.
//
// A running server reports that about itself (ProveNextStart), so that it shows in the status on every machine. A command makes the
// same decision for the service on its own machine (FindService). It also sees a server that is stopped, and files that the server may
// not read.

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
	// privileged is set if the caller may read all that the service may.
	privileged bool
}

// Running has the directories of the server that runs. Each may be empty.
type Running struct {
	DataDir, PKIDir string
	// HasData is set if the caller is a command, and the server serves. A spare has no data directory.
	HasData bool
}

// RunningWith returns the directories of a server with these options.
func RunningWith(o *config.Options) Running {
	if o.Datastore != "" || !filepath.IsAbs(o.DataDir) {
		return Running{PKIDir: o.PKIDir}
	}
	return Running{DataDir: o.DataDir, PKIDir: o.PKIDir}
}

// FindService asks systemd. It returns nil if the machine has no such service.
func FindService(ctx context.Context, p *command.Program) *Service {
	place, err := At(p, "")
	if err != nil {
		return nil
	}
	s := &Service{Layout: place, privileged: os.Geteuid() == 0}
	if s.State, err = place.State(ctx); err != nil && !errors.Is(err, errMasked) && !errors.Is(err, errBadUnit) {
		return nil
	}
	s.readSettings()
	return s
}

func (s *Service) readSettings() {
	if s.launch, s.Unread = s.Launch(); s.Unread == nil {
		s.Options, s.Unread = s.launch.Options()
	}
}

// settingsFile returns the file that has the server's settings. If the launch is unknown, that is the file of variables.
func (s *Service) settingsFile() string { return s.fileOf(s.launch) }

// ProveNextStart returns the check with which the server of the service tests its own next start.
// It must be called at the server's start.
func ProveNextStart(ctx context.Context, p *command.Program, running Running) condition.Proof {
	place, err := At(p, "")
	if err != nil {
		return condition.Always(condition.Kept, "")
	}
	files := *place
	files.fromFiles = true
	read := func(ctx context.Context) *Service {
		s := &Service{Layout: &files, privileged: true}
		s.State, _ = s.Layout.State(ctx) // faults reports the error
		s.readSettings()
		return s
	}
	// The server has started in spite of these. It may not see all that systemd sees, such as a directory outside of its sandbox.
	started, harmless := time.Now(), read(ctx).faults(ctx, &running)
	return func(ctx context.Context, _ condition.Effort) condition.Evidence {
		s := read(ctx)
		found := slices.DeleteFunc(s.faults(ctx, &running), func(c condition.Condition) bool {
			return slices.ContainsFunc(harmless, func(old condition.Condition) bool { return old.Text == c.Text })
		})
		if found = slices.Concat(found, s.conflictsWithSandbox(ctx), s.disabled()); len(found) > 0 {
			return condition.KeptUnless(found[0])
		}
		if refused, ok := errors.AsType[*fs.PathError](s.Unread); ok && errors.Is(refused, fs.ErrPermission) {
			if info, err := os.Stat(refused.Path); err == nil && info.ModTime().After(started) && info.ModTime().Before(time.Now()) {
				return condition.Evidence{State: condition.NotShown, Text: refused.Path + " has changed, and the server can test it only if the group keelson may read it"}
			}
		}
		return condition.KeptUnless()
	}
}

// Obstacles returns the first reason for which the next start would fail, or would not take place. running is nil for a stopped server.
func (s *Service) Obstacles(ctx context.Context, running *Running) []condition.Condition {
	found := append(s.faults(ctx, running), s.conflictsWithSandbox(ctx)...)
	if len(found) == 0 {
		found = s.failure(ctx, running)
	}
	if running != nil {
		found = append(found, s.disabled()...)
	}
	return found[:min(len(found), 1)]
}

func (s *Service) faults(ctx context.Context, running *Running) []condition.Condition {
	ofSettings := s.faultsOfSettings(ctx, running)
	// After a quote that is not closed, a value has the lines of other variables. They may be secret, and the text may quote them.
	if name := s.launch.multiline; len(ofSettings) > 0 && name != "" {
		ofSettings = unsafeRestart("the settings of the next start are wrong: the value of "+name+" has several lines, as after a quote that is not closed",
			remedy.Do(remedy.Correct(s.launch.multilineFile)))
	}
	return append(s.faultsOfUnit(ctx), ofSettings...)
}

func (s *Service) faultsOfSettings(ctx context.Context, running *Running) []condition.Condition {
	const fails = "the next start would fail: "
	invalid, isInvalid := errors.AsType[invalidError](s.Unread)
	unusable, isUnusable := errors.AsType[envFileError](s.Unread)
	switch {
	case isInvalid && !errors.Is(invalid.Cause, fs.ErrPermission):
		return unsafeRestart(fails+invalid.Cause.Error(), s.correct(invalid.File, invalid.Cause))
	case isUnusable && errors.Is(unusable, fs.ErrNotExist):
		return unsafeRestart(fails+unusable.Error(), remedy.If("that path is wrong", correctUnit()...).OrIf("it is right", remedy.PutBack(unusable.Path)))
	case isUnusable:
		return unsafeRestart(fails+unusable.Error(), remedy.Do(remedy.Correct(unusable.Path)))
	case running != nil && running.PKIDir != "" && (errors.Is(s.Unread, ErrNoSettings) || s.Unread == nil && s.Options.PKIDir == ""):
		return unsafeRestart("the next start would not find the server's settings, because "+s.EnvFile+" no longer has ETCD_CONFIG_FILE="+s.ConfigFile,
			remedy.Do(remedy.Correct(s.EnvFile)))
	case s.Unread != nil: // this user may not read the settings, or the unit is unusual
		return nil
	}
	file := s.settingsFile()
	if found := (process.NextStart{Options: s.Options, File: file, Runs: running != nil}).Obstacles(ctx); len(found) > 0 && s.privileged {
		return found
	}
	switch {
	case running == nil || running.DataDir == "":
	case filepath.IsAbs(s.Options.DataDir) && !sameFile(running.DataDir, s.Options.DataDir):
		return unsafeRestart("the next start would use the data directory "+s.Options.DataDir+", but the server's data is in "+running.DataDir,
			remedy.If("the change is a mistake", remedy.Correct(file)).OrIf("it is planned, and all else is ready for it", remedy.Restart()))
	case running.HasData && isAbsent(running.DataDir): // only a command sees that the sandbox keeps a mount which the machine has lost
		return unsafeRestart("the next start would not find "+running.DataDir+", which only the running server still sees",
			remedy.Do(remedy.Mount("the disk with the data", filepath.Dir(running.DataDir)).Noting("It may belong further up in that path. If another disk was mounted over the data, unmount that one instead")))
	}
	return nil
}

// correct returns the plan for settings that the server would refuse.
func (s *Service) correct(file string, cause error) remedy.Plan {
	switch {
	case file == TheUnit:
		return remedy.Do(correctUnit()...)
	case errors.Is(cause, fs.ErrNotExist) && isAbsent(file):
		return remedy.If("that path is wrong", remedy.Correct(s.EnvFile)).OrIf("it is right", remedy.PutBack(file))
	}
	return remedy.Do(remedy.Correct(file))
}

func (s *Service) disabled() []condition.Condition {
	if !s.Disabled {
		return nil
	}
	return unsafeRestart("keelson.service is disabled, so it does not start when the machine boots", remedy.Do(remedy.Run("enable it", "systemctl", "enable", "keelson")))
}

// failure is for a cause that no check has foreseen. It quotes the journal.
func (s *Service) failure(ctx context.Context, running *Running) []condition.Condition {
	const note = "The output of journalctl --unit=keelson has the whole log, and docs/emergencies/does-not-start.md explains the errors"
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
	return unsafeRestart(text, remedy.Do(remedy.Correct("the cause of that failure").Noting(note), remedy.Restart()))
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

func unsafeRestart(text string, plan remedy.Plan) []condition.Condition {
	return []condition.Condition{{Name: condition.RestartUnsafe, Text: text, Plan: plan}}
}
