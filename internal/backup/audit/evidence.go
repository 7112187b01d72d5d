package audit

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/diagnose"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Repair returns the plan for a destination whose use has ended with err, which may be nil.
func Repair(place string, err error) remedy.Plan {
	return diagnose.Place(place, err).Noting("The server retries by itself")
}

// MarkReporter returns a function for the result of each attempt to write an archive.Mark. It reports backup_failing from the second
// failure in a row, because the mark is overdue only then. The function is for one goroutine.
func MarkReporter(conditions *condition.List, place string) func(error) {
	part, failed := conditions.NewPart(), false
	return func(err error) {
		var found []condition.Condition
		if failed && err != nil {
			found = failing("the backup cannot be marked as in use, so another machine may take it over: "+Cause(err), Repair(place, err)).Against
		}
		failed = err != nil
		part.Report(found...)
	}
}

func absolute(dir string) string { return destination.Dir(dir).Absolute().String() }

func kept(lag time.Duration, oldest time.Time) condition.Evidence {
	if walltime.Unset(oldest.UnixMilli()) {
		oldest = time.Time{}
	}
	return condition.Evidence{State: condition.Kept, Reach: &condition.Reach{Lag: lag, Oldest: oldest}}
}

func notKnown(why pending) condition.Evidence {
	return condition.Evidence{State: condition.NotKnown, Text: string(why)}
}

func broken(name condition.Name, text string, plan remedy.Plan) condition.Evidence {
	return condition.KeptUnless(condition.Condition{Name: name, Text: text, Plan: plan})
}

func failing(text string, plan remedy.Plan) condition.Evidence {
	return broken(condition.BackupFailing, text, plan)
}

// refuser explains the refusals of a restore from one place.
type refuser struct {
	place string
	Remedies
}

// refusal returns the evidence if a plain restore of a continuous backup ends with err.
func (r refuser) refusal(err error, store archive.StoreID) condition.Evidence {
	const refused = "a restore would be refused, because "
	if e, ok := errors.AsType[*archive.BuriedError](err); ok {
		return broken(condition.BuriedWrites, refused+"writes are buried in "+archive.Describe(e.Buried), r.Timeline(store, e.Buried[0].ID))
	}
	if e, ok := errors.AsType[*source.NewerSnapshotError](err); ok {
		return broken(condition.BuriedSnapshot, refused+"the continuous backup lacks writes of the snapshot "+e.Snapshot.Name(), r.Snapshot(e.Snapshot))
	}
	if errors.Is(err, archive.ErrContested) {
		return broken(condition.BackupRival, refused+archive.ErrContested.Error(), r.Rival(r.place))
	}
	return failing("a restore would fail: "+Cause(err), Repair(r.place, err))
}

// volatileParts has the parts of an error that may be secret, or differ between two attempts.
var volatileParts = []struct {
	*regexp.Regexp
	with string
}{
	{regexp.MustCompile(`://[^\s/"]*@`), "://"},
	{regexp.MustCompile(`(://[^\s"?]*)\?[^\s"]*`), "$1"},
	{regexp.MustCompile(`(continuous/v1/[0-9a-f]{16}/|keelson-[0-9a-f]{16}-|\.keelson-)[^\s:"]*`), "$1…"},
	{regexp.MustCompile(`\S+:\d+->`), ""},
	{regexp.MustCompile(`\s*\n\s*`), "; "},
}

// Cause returns the text of an error for a condition. It is one line of valid UTF-8, and "" for nil.
func Cause(err error) string {
	if err == nil {
		return ""
	}
	text := strings.ToValidUTF8(err.Error(), "\ufffd")
	for _, u := range volatileParts {
		text = u.ReplaceAllString(text, u.with)
	}
	return strings.TrimRight(fmt.Sprintf("%.600s", text), ". ")
}

// checkSettings finds the settings that make an intact backup useless. It returns the zero Evidence if there are none.
func (s Settings) checkSettings() condition.Evidence {
	for _, data := range s.DataDirs {
		if s.Dir != "" && inside(s.Dir, data) {
			return failing(fmt.Sprintf("the destination %s is inside the data directory %s, and would be lost with it", s.Dir, data),
				remedy.Do(s.Remedies.Elsewhere()...))
		}
	}
	if err := s.CheckKey(); err != nil {
		return failing(Cause(err), remedy.Do(remedy.Correct(s.KeyFile).Noting("The file must have the secret key of one of the backup's recipients")))
	}
	return condition.Evidence{}
}

// inside reports whether dir is parent or lies below it, on the same file system.
func inside(dir, parent string) bool {
	outer, err := os.Stat(parent)
	if err != nil {
		return false
	}
	if dir, err = filepath.Abs(dir); err == nil {
		dir, err = filepath.EvalSymlinks(dir)
	}
	if err != nil {
		return false
	}
	for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		info, err := os.Stat(dir)
		if err != nil || info.Sys().(*syscall.Stat_t).Dev != outer.Sys().(*syscall.Stat_t).Dev {
			return false
		}
		if os.SameFile(info, outer) {
			return true
		}
	}
	return false
}
