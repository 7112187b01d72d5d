package installed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
)

// The code below decides what the next start of keelson.service would do.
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
	if found := (server.NextStart{Options: s.Options, File: file, Runs: running != nil}).Obstacles(ctx); len(found) > 0 && s.privileged {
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

// The code below finds out why systemd could not run the server at all.

// correctUnit returns the steps that change the unit.
func correctUnit() []remedy.Step {
	return []remedy.Step{remedy.Correct(TheUnit), remedy.Run("make systemd read it again", "systemctl", "daemon-reload")}
}

// faultsOfUnit returns the faults of the unit, and of the user, the programs and the paths that it names.
func (p *Layout) faultsOfUnit(ctx context.Context) (all []condition.Condition) {
	u, err := p.show(ctx)
	switch {
	case errors.Is(err, errMasked):
		return unsafeRestart("keelson.service is masked, so systemd refuses to start it", remedy.Do(remedy.Run("allow that", "systemctl", "unmask", "keelson")))
	case errors.Is(err, errBadUnit) && len(u["ExecStart"]) > 1:
		return []condition.Condition{refusal("it has more than one ExecStart, because a drop-in lacks the empty line ExecStart= before its own")}
	case errors.Is(err, errBadUnit):
		return []condition.Condition{refusal("it cannot load the unit, and systemd-analyze verify keelson.service says why")}
	case errors.Is(err, ErrNotInstalled):
		return unsafeRestart("keelson.service is no longer installed", remedy.Do(remedy.PutBack("the package keelson")))
	case err != nil:
		return nil
	}
	runner, err := u.account()
	if err != nil && !strings.Contains(u.one("User")+u.one("Group"), "%") {
		all = append(all, p.lacksAccount(u))
	}
	for _, command := range slices.Concat(u["ExecStartPre"], u["ExecStart"]) {
		path, _, _ := strings.Cut(strings.TrimPrefix(command, "{ path="), " ; ")
		switch isServer := command == u.one("ExecStart"); {
		case !isServer && strings.Contains(command, "ignore_errors=yes"):
		case p.lacks(path):
			f := refusal("it runs " + path + ", which does not exist")
			f.Plan = remedy.If("that path is wrong", correctUnit()...).OrIf("it is right", remedy.PutBack(path))
			all = append(all, f)
		case isServer && runner != nil && filepath.IsAbs(path): // another command may run as root
			all = append(all, runner.cannotRun(p.program.Root, path)...)
		}
	}
	for _, key := range []string{"WorkingDirectory", "ReadWritePaths"} {
		for _, path := range splitQuoted(u.one(key)) {
			if p.lacks(path) && !u.makes(path) && (key != "WorkingDirectory" || path == u.one(key)) {
				all = append(all, refusal("its "+key+" has "+path+", which does not exist"))
			}
		}
	}
	for _, name := range splitQuoted(u.one("Requires")) {
		if p.lacksUnit(ctx, name) {
			all = append(all, refusal("it requires "+name+", which does not exist"))
		}
	}
	return all
}

func refusal(clause string) condition.Condition {
	return condition.Condition{Name: condition.RestartUnsafe, Text: "systemd would refuse to start keelson.service: " + clause, Plan: remedy.Do(correctUnit()...)}
}

// lacks reports whether a path of the unit is missing. One with a prefix may be missing, and one with a specifier is unknown.
func (p *Layout) lacks(path string) bool {
	_, err := os.Stat(filepath.Join(p.program.Root, path))
	return filepath.IsAbs(path) && !strings.Contains(path, "%") && errors.Is(err, fs.ErrNotExist)
}

// dirSettings has the settings for which systemd creates directories at a start, and their places.
var dirSettings = map[string]string{
	"RuntimeDirectory": "/run", "StateDirectory": "/var/lib", "CacheDirectory": "/var/cache", "LogsDirectory": "/var/log", "ConfigurationDirectory": "/etc",
}

// madeDirs returns the directories that a start creates for the server.
func (u unit) madeDirs() (dirs []string) {
	for key, place := range dirSettings {
		for _, name := range splitQuoted(u.one(key)) {
			dirs = append(dirs, filepath.Join(place, name))
		}
	}
	return dirs
}

// makes reports whether a start creates a directory.
func (u unit) makes(dir string) bool {
	return slices.ContainsFunc(u.madeDirs(), func(made string) bool { return strings.HasPrefix(made+"/", filepath.Clean(dir)+"/") })
}

func (p *Layout) lacksUnit(ctx context.Context, name string) bool {
	if p.fromFiles { // other units need no file of their name
		return strings.HasSuffix(name, ".service") && !strings.ContainsAny(name, "@%") && p.findUnit(name) == ""
	}
	out, _ := p.program.Systemctl(ctx, "show", "--property=LoadState", "--", name)
	return strings.TrimSpace(out) == "LoadState=not-found"
}

// lacksAccount returns the fault of a unit whose user or group does not exist. The plan keeps the IDs that the server's files have.
func (p *Layout) lacksAccount(u unit) condition.Condition {
	name, group := u.one("User"), cmp.Or(u.one("Group"), u.one("User"))
	f := refusal(fmt.Sprintf("its user %s or its group %s does not exist", name, group))
	if name != "keelson" || group != name {
		return f
	}
	create := []string{"systemd-sysusers", "keelson.conf"}
	if info, err := os.Stat(p.StateDir); err == nil {
		if uid, gid := ownerOf(info); uid != 0 && gid != 0 {
			create = []string{"systemd-sysusers", "--inline", fmt.Sprint("g keelson ", gid), fmt.Sprintf("u keelson %d Keelson %s", uid, p.StateDir)}
		}
	}
	f.Plan = remedy.Do(remedy.Run("create them again", create...))
	return f
}

// account is a user with all its groups.
type account struct {
	uid    int
	groups []string // their IDs
}

func (u unit) account() (*account, error) {
	uid, gid, err := lookUpOwner(cmp.Or(u.one("User"), "0"), u.one("Group"))
	if err != nil {
		return nil, err
	}
	a := &account{uid: uid}
	if known, err := user.LookupId(strconv.Itoa(uid)); err == nil {
		a.groups, _ = known.GroupIds() // the unit's own group is enough then
	}
	for _, name := range splitQuoted(u.one("SupplementaryGroups")) {
		if g, err := user.LookupGroup(name); err == nil {
			name = g.Gid
		}
		a.groups = append(a.groups, name)
	}
	a.groups = append(a.groups, strconv.Itoa(gid))
	return a, nil
}

// cannotRun returns a fault if the mode of a program, or of a directory above it, keeps the account from running it.
func (a *account) cannotRun(root, program string) []condition.Condition {
	for path := program; path != "/"; path = filepath.Dir(path) {
		if !a.mayExecute(filepath.Join(root, path)) {
			return unsafeRestart("the next start would fail: the server's user may not execute "+program,
				remedy.Do(remedy.Run("allow that", "chmod", "a+rx", path)))
		}
	}
	return nil
}

// mayExecute returns true if it cannot tell.
func (a *account) mayExecute(path string) bool {
	info, err := os.Stat(path)
	if _, noACL := unix.Getxattr(path, "system.posix_acl_access", nil); err != nil || noACL == nil {
		return true
	}
	switch uid, gid := ownerOf(info); {
	case a.uid == 0:
		return info.Mode()&0o111 != 0
	case a.uid == uid:
		return info.Mode()&0o100 != 0
	case slices.Contains(a.groups, strconv.Itoa(gid)):
		return info.Mode()&0o010 != 0
	}
	return info.Mode()&0o001 != 0
}
