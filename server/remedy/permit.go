package remedy

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// This file has the steps that correct owners and modes. They look at the file system, so the process that was refused must make them.
// The target of such a step is the path that blocks the access. Its value says all that the server needs.

// HomeDirs are the directories that the unit in deploy/systemd hides from the server with ProtectHome.
var HomeDirs = []string{"/home", "/root", "/run/user"}

// Access is what a server does with a file.
type Access string

// The kinds of access.
const (
	ToRead    Access = "read"
	ToWrite   Access = "read and write"
	ToExecute Access = "read and execute"
)

// PermitFile returns the step for one file, which the server may not own.
func PermitFile(access Access, path string) Step { return permit(path, path, string(access)+" "+path) }

// Permit returns the step for a directory that is the server's own. err is the refusal, and may be nil. The step covers all files in
// the directory, because a wrong owner is seldom that of one file.
func Permit(dir string, err error) Step {
	dir = filepath.Clean(dir)
	refused := dir
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		if path, _ := filepath.Abs(failed.Path); strings.HasPrefix(path, dir+"/") {
			refused = path
		}
	}
	step := permit(dir, refused, string(ToWrite)+" "+dir+" and everything in it")
	if _, err := os.Lstat(dir); errors.Is(err, fs.ErrNotExist) {
		step.Value = "create " + dir
	}
	return step
}

func permit(path, refused, need string) Step {
	if dir := closedAbove(refused); dir != "" && dir != path {
		return Step{Action: ActionPermit, Target: dir, Value: "enter " + dir + ", and " + need}
	}
	return Step{Action: ActionPermit, Target: path, Value: need}
}

// closedAbove returns the topmost directory on the way to a path that this process cannot enter, or "".
func closedAbove(path string) string {
	const maxLinks = 40
	path, _ = filepath.Abs(path) // without a working directory, nothing is found
	for range maxLinks {
		reached := path
		for ; refuses(os.Lstat(reached)); reached = filepath.Dir(reached) {
			if reached == filepath.Dir(reached) {
				return reached
			}
		}
		if !refuses(os.Stat(reached)) {
			if reached == path {
				return ""
			}
			return reached
		}
		// reached is a link, and the obstacle lies on the way to its target.
		target, err := os.Readlink(reached)
		if err != nil {
			return reached
		}
		if path = target; !filepath.IsAbs(target) {
			path = filepath.Join(filepath.Dir(reached), target)
		}
	}
	return ""
}

func refuses(_ fs.FileInfo, err error) bool { return errors.Is(err, syscall.EACCES) }
