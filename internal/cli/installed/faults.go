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

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// This file finds out why systemd could not run the server at all.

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
