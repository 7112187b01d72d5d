package healthcmd

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/installed"
	"github.com/keelson-io/keelson/internal/cli/local"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/nameplate"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// This file finds out what the next start of keelson.service would do. The server cannot see its own unit.

const serviceName = "keelson"

// service is keelson.service on this machine.
type service struct {
	*installed.Layout
	installed.State
	program *command.Program
	options config.Options
	// unread says why the options are unknown.
	unread error
}

// findService returns nil if the machine has no such service.
func findService(ctx context.Context, p *command.Program) *service {
	place, err := installed.At(p, "")
	if err != nil {
		return nil
	}
	state, err := place.State(ctx)
	if err != nil && !errors.Is(err, installed.ErrMasked) {
		return nil
	}
	s := &service{Layout: place, State: state, program: p}
	s.options, s.unread = place.Options()
	return s
}

// pkiDir returns the directory with the machine's key, also if the settings no longer name it.
func (s *service) pkiDir() string {
	if s.unread == nil && s.options.PKIDir != "" {
		return s.options.PKIDir
	}
	return s.PKIDir
}

// obstacles returns what stands against the next start. running is nil if the server is stopped.
func (s *service) obstacles(ctx context.Context, running *local.Server) []condition.Condition {
	invalid, isInvalid := errors.AsType[installed.InvalidError](s.unread)
	switch {
	case errors.Is(s.unread, installed.ErrMasked):
		return unsafeRestart("keelson.service is masked, so systemd refuses to start it", remedy.Do(remedy.Run("allow that", "systemctl", "unmask", serviceName)))
	case isInvalid && !errors.Is(invalid.Cause, fs.ErrPermission):
		return unsafeRestart("the next start would fail: "+invalid.Cause.Error(), remedy.Do(remedy.Correct(invalid.File)))
	case s.unread != nil: // this user may not read the settings, or the unit is unusual
		return nil
	}
	if _, _, err := s.Owner(); err != nil {
		return unsafeRestart("the next start would fail: "+err.Error(), remedy.Do(remedy.Correct(installed.TheUnit)))
	}
	if missing := s.Missing(ctx); missing != "" {
		return unsafeRestart("systemd would refuse to start keelson.service: "+missing, remedy.Do(remedy.Correct(installed.TheUnit)))
	}
	file := s.SettingsFile()
	if found := (process.NextStart{Options: s.options, File: file, Runs: running != nil}).Obstacles(ctx); len(found) > 0 && os.Geteuid() == 0 {
		return found // another user may lack the permissions of the service
	}
	if running == nil {
		return s.obstaclesOfStopped()
	}
	if was := running.Settings; was != nil && was.DataDir != "" && filepath.IsAbs(s.options.DataDir) && !sameFile(was.DataDir, s.options.DataDir) {
		return unsafeRestart("the next start would use the data directory "+s.options.DataDir+", but the server's data is in "+was.DataDir,
			remedy.If("the change is a mistake", remedy.Correct(file)).OrIf("it is planned, and all else is ready for it", remedy.Restart()))
	}
	if was := running.Settings; was != nil && was.DataDir != "" && isAbsent(was.DataDir) { // the service's sandbox keeps a mount that the machine has lost
		return unsafeRestart("the next start would not find "+was.DataDir+", which only the running server still sees",
			remedy.Do(remedy.Mount("the disk with the data", filepath.Dir(was.DataDir)).Noting("It may belong further up in that path")))
	}
	if s.Disabled {
		return unsafeRestart("keelson.service is disabled, so it does not start when the machine boots", remedy.Do(remedy.Run("enable it", "systemctl", "enable", serviceName)))
	}
	return nil
}

func (s *service) obstaclesOfStopped() []condition.Condition {
	if _, err := pki.Open(s.options.PKIDir, s.program.Machine); s.options.PKIDir != "" && err != nil && !errors.Is(err, fs.ErrPermission) {
		return unsafeRestart("the next start would fail: "+err.Error(), remedy.Do(remedy.PutBack(s.options.PKIDir)))
	}
	if s.Failed() {
		log := remedy.Run("see why", "journalctl", "--unit="+serviceName, "--lines=20", "--no-pager").Noting("docs/emergencies/does-not-start.md explains the errors")
		return unsafeRestart("keelson.service has failed", remedy.Do(log))
	}
	return nil
}

func sameFile(a, b string) bool {
	first, errFirst := os.Stat(a)
	second, errSecond := os.Stat(b)
	return filepath.Clean(a) == filepath.Clean(b) || errors.Is(errFirst, fs.ErrPermission) || errFirst == nil && errSecond == nil && os.SameFile(first, second)
}

func unsafeRestart(text string, plan remedy.Plan) []condition.Condition {
	return []condition.Condition{{Name: condition.RestartUnsafe, Text: text, Plan: plan}}
}

// isNew reports whether the package is as it was installed. A start would then create a new store, which is wrong for a machine of a cluster.
func (s *service) isNew() bool {
	edited, err := s.Edited()
	return err == nil && !edited && isAbsent(s.DataDir)
}

func isAbsent(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// setUp is what the status says of a new package.
const setUp = `Keelson is not set up on this machine. To add it to a cluster, run this on a member, and follow its output:
  keelson member invite
To create a new cluster, run:
  keelson init`

// nextStart returns the obstacles for the picture. For a stopped server, each way ends with its start.
func (s *service) nextStart(ctx context.Context, running *local.Server, site remedy.Site) (all []nameplate.Condition) {
	for _, c := range s.obstacles(ctx, running) {
		plan := slices.Clone(c.Plan)
		for i, way := range plan {
			if running == nil {
				isRestart := func(s remedy.Step) bool { return s.Action == remedy.ActionRestart }
				plan[i].Steps = append(slices.DeleteFunc(slices.Clone(way.Steps), isRestart), remedy.Start())
			}
		}
		plan = plan.At(site)
		all = append(all, nameplate.Condition{
			Name: string(c.Name), Severity: string(c.Name.Kind().Severity), Text: c.Text, Remedy: plan.Line(site.Name), Plan: plan.Encode(),
		})
	}
	return all
}
