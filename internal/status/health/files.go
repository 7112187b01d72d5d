package health

import (
	"errors"
	"io/fs"
	"slices"
	"strings"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// RepairFiles returns a step for each file that an error is about. That is the path of an fs.PathError, or else each of the given
// paths that the error names. It returns nothing if the error names none.
func RepairFiles(err error, paths ...string) (steps []remedy.Step) {
	paths = slices.Compact(slices.Sorted(slices.Values(paths)))
	failed, isOfPath := errors.AsType[*fs.PathError](err)
	repair := remedy.Correct
	switch {
	case errors.Is(err, fs.ErrNotExist):
		repair = remedy.PutBack
	case errors.Is(err, fs.ErrPermission) && isOfPath:
		return permitAll(failed, paths)
	case errors.Is(err, fs.ErrPermission):
		repair = func(path string) remedy.Step { return remedy.PermitFile(remedy.ToRead, path) }
	}
	if isOfPath {
		return []remedy.Step{repair(failed.Path)}
	}
	words := strings.FieldsFunc(err.Error(), func(r rune) bool { return strings.ContainsRune(` :,;="'()`, r) })
	for _, path := range paths {
		if slices.Contains(words, path) || strings.ContainsAny(path, " :,=") && strings.Contains(err.Error(), path) {
			steps = append(steps, repair(path))
		}
	}
	return steps
}

// permitAll also covers the other paths that this process may not read. An error names only the first.
func permitAll(failed *fs.PathError, paths []string) []remedy.Step {
	const mayRead = 4 // R_OK
	access := remedy.ToRead
	if failed.Op == "write" {
		access = remedy.ToWrite
	}
	steps := []remedy.Step{remedy.PermitFile(access, failed.Path)}
	for _, path := range paths {
		if path != failed.Path && errors.Is(syscall.Access(path, mayRead), fs.ErrPermission) {
			steps = append(steps, remedy.PermitFile(remedy.ToRead, path))
		}
	}
	return steps
}

const usesOldFiles = "until then the server uses the files that it read before, but only as long as it runs"

// RepairTLS returns the plan for an error about some of a server's TLS files. It leaves out the files that are known to be in use.
func RepairTLS(err error, paths ...string) remedy.Plan {
	change, isOfChange := errors.AsType[*pemfile.ChangeError](err)
	if isOfChange {
		paths = change.Unused
	}
	steps := RepairFiles(err, paths...)
	if len(steps) == 0 && isOfChange {
		steps = each(remedy.PutBack, change.Unused)
	}
	if len(steps) == 0 {
		steps = []remedy.Step{remedy.Correct("the TLS files")}
	}
	steps[len(steps)-1].Note = usesOldFiles
	return remedy.Do(steps...)
}

// RepairRenewal returns the plan for TLS files that would load, but that the other side would probably reject.
func RepairRenewal(change *pemfile.ChangeError) remedy.Plan {
	back := each(remedy.PutBack, change.Unused)
	back[len(back)-1].Note = usesOldFiles
	plan := remedy.Do(back...)
	if slices.Contains(change.Unused, change.CertFile) && !slices.Contains(change.Unused, change.CAFile) {
		renew := remedy.Renew(change.CertFile, "a certificate without that fault, from the same CA as the one in use").Noting(usesOldFiles)
		plan = remedy.Do(renew).OrIf("you have a copy from before the change", each(remedy.PutBack, change.Unused)...)
	}
	return plan.OrIf("the change is intended, and all clients and members accept the new files",
		remedy.Restart().Noting("any that do not accept them can then no longer connect"))
}

func each(step func(path string) remedy.Step, paths []string) (steps []remedy.Step) {
	for _, path := range paths {
		steps = append(steps, step(path))
	}
	return steps
}
