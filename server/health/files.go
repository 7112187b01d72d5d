package health

import (
	"crypto/x509"
	"errors"
	"io/fs"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file has the plans for files that a server cannot use. An error that names no file gets no plan.

// Renewal returns the plan for certificates that expire. The map has the path of each. It returns nil if one is not valid yet, because
// the clock may be wrong instead.
func Renewal(now time.Time, paths map[*x509.Certificate]string) remedy.Plan {
	var due []string
	for cert, path := range paths {
		if now.Before(cert.NotBefore) {
			return nil
		}
		due = append(due, path)
	}
	slices.Sort(due)
	return remedy.Do(remedy.Renew(remedy.List(slices.Compact(due)), "").Noting("that needs no restart"))
}

// RepairFiles returns a step for each file that an error is about. That is the path of an fs.PathError, or else each of the given
// paths that the error names. It returns nothing if the error names none.
func RepairFiles(err error, paths ...string) (steps []remedy.Step) {
	paths = slices.Compact(slices.Sorted(slices.Values(paths)))
	switch failed, isOfPath := errors.AsType[*fs.PathError](err); {
	case isOfPath && errors.Is(err, fs.ErrNotExist):
		return []remedy.Step{remedy.PutBack(failed.Path)}
	case isOfPath && errors.Is(err, fs.ErrPermission):
		return permitAll(failed, paths)
	case isOfPath:
		return []remedy.Step{remedy.Correct(failed.Path)}
	}
	for _, path := range paths {
		if path != "" && strings.Contains(err.Error(), path) {
			steps = append(steps, remedy.Correct(path))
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

// RepairTLS returns the plan for an error about some of a server's TLS files. It leaves out the files that are known to be in use.
func RepairTLS(err error, paths ...string) remedy.Plan {
	steps := RepairFiles(err, paths...)
	if change, ok := errors.AsType[*pemfile.ChangeError](err); ok && !errors.As(err, new(*fs.PathError)) {
		steps = []remedy.Step{remedy.Correct(remedy.List(change.Unused))}
	}
	if len(steps) == 0 {
		return nil
	}
	return remedy.Do(steps...).Noting("the server uses the earlier files only until it stops")
}
