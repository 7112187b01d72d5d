package health

import (
	"errors"
	"io/fs"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/status/remedy"
)

// RepairFiles returns a step for each file that an error is about. That is the path of an fs.PathError, or else each of the given
// paths that the error names. It returns nothing if the error names none.
func RepairFiles(err error, paths ...string) (steps []remedy.Step) {
	repair := remedy.Correct
	switch {
	case errors.Is(err, fs.ErrNotExist):
		repair = remedy.PutBack
	case errors.Is(err, fs.ErrPermission):
		repair = remedy.Permit
	}
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		return []remedy.Step{repair(failed.Path)}
	}
	words := strings.FieldsFunc(err.Error(), func(r rune) bool { return strings.ContainsRune(` :,;="'()`, r) })
	for _, path := range slices.Compact(slices.Sorted(slices.Values(paths))) {
		if slices.Contains(words, path) || strings.ContainsAny(path, " :,=") && strings.Contains(err.Error(), path) {
			steps = append(steps, repair(path))
		}
	}
	return steps
}

// RepairTLS returns the plan for an error about some of a server's TLS files.
func RepairTLS(err error, paths ...string) remedy.Plan {
	steps := RepairFiles(err, paths...)
	if len(steps) == 0 {
		steps = []remedy.Step{remedy.Correct("the TLS files")}
	}
	steps[len(steps)-1].Note = "until then the server uses the files that it read before, but only as long as it runs"
	return remedy.Do(steps...)
}
