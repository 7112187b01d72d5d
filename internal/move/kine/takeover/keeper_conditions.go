package takeover

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/statefile"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Check returns the conditions of the file.
func (k *Keeper) Check(context.Context) []condition.Condition {
	if began := k.roundBegan.Load(); began != nil && time.Since(*began) > lateAfter {
		return []condition.Condition{k.notCurrent(fmt.Errorf("an update has taken more than %v", lateAfter))}
	}
	if c := k.trouble.Load(); c != nil {
		return []condition.Condition{*c}
	}
	return nil
}

func (k *Keeper) notCurrent(err error) condition.Condition {
	text := fmt.Sprintf("%s is not up to date, so a copy of it lacks the latest writes: %v", k.file.File, err)
	step := k.file.repairFor(err)
	if wal := sizeOf(k.file.File + "-wal"); step.Action == remedy.ActionFreeSpace && k.file.walHeld && wal >= smallUpdate {
		text += fmt.Sprintf(". Its WAL has grown to %d MiB, because %s keeps a transaction open", wal>>20, kinetable.Holder(k.file.File))
		step = remedy.StopOther("the other program that reads " + k.file.File)
	}
	return condition.Condition{Name: condition.KineUnnoted, Text: text, Plan: remedy.Do(step.Noting("The server tries again by itself"))}
}

// repairFor returns the step that lets an update of the file succeed.
func (s *tableAndStore) repairFor(err error) remedy.Step {
	switch {
	case kinetable.IsFull(err), errors.Is(err, mounts.ErrReserve):
		return remedy.FreeSpace(s.File)
	case kinetable.IsLocked(err), errors.Is(err, kinetable.ErrChanged):
		return remedy.StopOther("the other program that writes to " + s.File)
	case kinetable.IsDenied(err):
		return remedy.Permit(filepath.Dir(s.File), err)
	case errors.Is(err, kinetable.ErrChecksum), errors.Is(err, kinetable.ErrDamaged):
		return remedy.Wait("the server has written the file again")
	}
	return remedy.RepairDisk(s.File)
}

// putBack is the condition of a running server whose file is no longer its own.
func (s *tableAndStore) putBack(d statefile.Decision) condition.Condition {
	dir := s.dataDir()
	if !s.hasStore {
		return condition.Condition{
			Name: condition.KinePutBack, Text: dir + " was removed. The server still serves its data, which will be lost when it stops",
			Plan: remedy.If("the directory was only moved", remedy.PutBack(dir)).OrIf("it is gone",
				remedy.Call("save the data", "keelson", "snapshot", "save", "snapshot.db", "--lost-quorum"), remedy.Stop(),
				remedy.Run("restore the data", "keelson", "restore", "--from=snapshot.db", "--data-dir="+dir),
				s.acceptStep(), remedy.Start(),
			).Losing("the writes after the snapshot"),
		}
	}
	next, plan := "will be refused", remedy.Do(s.acceptStep())
	switch d.Action {
	case statefile.Reset:
		next = "will begin with an empty store"
		plan = plan.OrIf("you want an empty store", remedy.Restart()).Losing("all keys")
	case statefile.Restore, statefile.TakeOver:
		next = "will restore that file"
		plan = plan.OrIf("you want the file's data", remedy.Restart()).Losing("the writes that the file lacks")
	}
	text := fmt.Sprintf("%s %s. The server's data is in %s, and it no longer updates the file. The next start %s", s.File, d.Why, dir, next)
	entries, _ := os.ReadDir(filepath.Dir(s.File)) // the condition is true without this advice
	for _, e := range entries {
		// k3s's --cluster-init renames the file, and may never start Keelson again.
		if path := filepath.Join(filepath.Dir(s.File), e.Name()); path != s.File && identity(path) == s.record.FileID {
			text += fmt.Sprintf(". The file was renamed to %s, and stays sealed. To open it for kine, run: %s", path,
				condition.Command("keelson", "kine", "release", "--endpoint", Endpoint(path)))
		}
	}
	return condition.Condition{Name: condition.KinePutBack, Plan: plan, Text: text}
}

func (s *tableAndStore) acceptStep() remedy.Step {
	return remedy.Run("keep the current data", "keelson", "kine", "accept", "--endpoint", Endpoint(s.File))
}
