package remedy

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/owner"
)

// This file has the steps that correct owners and modes. They look at the file system, so the process that was refused must make them.

// Access is what a server does with a file.
type Access string

// The kinds of access.
const (
	ToRead  Access = "read"
	ToWrite Access = "read and write"
)

// modes has the letters of chmod.
var modes = map[Access]string{ToRead: "r", ToWrite: "rw"}

// Inspect returns a step that shows the owner and the mode of each directory on the way to a path, and which part is missing.
func Inspect(path string) Step {
	return Run("see what exists of "+path+", and who may use it", "namei", "-l", path)
}

// PermitFile returns the step for one file, which the server may not own.
func PermitFile(access Access, path string) Step {
	step := Step{Action: ActionPermit, Target: path, Value: string(access) + " " + path}
	info, err := os.Stat(path)
	if err != nil {
		return inspectAbove(path)
	}
	stat, mode := info.Sys().(*syscall.Stat_t), modes[access]
	switch {
	case int(stat.Uid) == os.Geteuid():
		step.Words = Words{"chmod", "u+" + mode, path}
	case stat.Gid == 0, int(stat.Gid) == os.Getegid():
		step.Words = both(Words{"chgrp", strconv.Itoa(os.Getegid()), path}, Words{"chmod", "g+" + mode, path})
	default: // another group would lose the file
		return Inspect(path)
	}
	return step
}

// Permit returns the step for a directory that is the server's own. err is the refusal, and may be nil. The step covers all files in
// the directory, because a wrong owner is seldom that of one file. It creates no directory: its disk may not be mounted.
func Permit(dir string, err error) Step {
	dir = filepath.Clean(dir)
	if _, unreached := os.Stat(dir); unreached != nil || errors.Is(err, syscall.EPERM) { // a mode gives EACCES
		return inspectAbove(dir)
	}
	inside := dir + "/" // chown would not follow a link
	return Step{
		Action: ActionPermit, Target: dir, Value: string(ToWrite) + " " + dir + " and everything in it",
		Words: both(Words{"chown", "-R", owner.Name(uint32(os.Geteuid())), inside}, Words{"chmod", "-R", "u+rwX", inside}),
	}
}

func both(first, second Words) Words {
	return Words{"sh", "-c", first.String() + " && " + second.String()}
}

// inspectAbove is for a path that this process cannot reach. The directories above it are not the server's, so no step opens them.
func inspectAbove(path string) Step {
	reached := path
	for refuses(os.Lstat(reached)) && reached != filepath.Dir(reached) {
		reached = filepath.Dir(reached)
	}
	if refuses(os.Stat(reached + "/.")) { // namei would not show that a sandbox is the cause
		return Inspect(path).Noting("The server may not enter " + reached)
	}
	return Inspect(path)
}

func refuses(_ fs.FileInfo, err error) bool { return errors.Is(err, syscall.EACCES) }
