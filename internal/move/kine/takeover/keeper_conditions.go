package takeover

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/move/kine/statefile"
	"github.com/keelson-io/keelson/internal/status/condition"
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
	return condition.Condition{
		Name: condition.KineUnnoted, Text: fmt.Sprintf("%s is not up to date, so a copy of it lacks the latest writes: %v", k.file.File, err),
		Remedy: "Check the free space on the disk, and the permissions of that file and of the store next to it. The server tries again",
	}
}

// putBack is the condition of a running server whose file is no longer its own.
func (s *tableAndStore) putBack(d statefile.Decision) condition.Condition {
	if !s.hasStore {
		return condition.Condition{
			Name: condition.KinePutBack, Text: s.dataDir() + " was removed. The server still serves its data, which will be lost when it stops",
			Remedy: "To keep the data, save it now with keelson snapshot save, and restore it into that directory after the stop",
		}
	}
	next := "will be refused"
	switch d.Action {
	case statefile.Reset:
		next = "will begin with an empty store"
	case statefile.Restore, statefile.TakeOver:
		next = "will restore that file"
	}
	return condition.Condition{
		Name:   condition.KinePutBack,
		Text:   fmt.Sprintf("%s %s. The server's data is in %s, and it no longer updates the file. The next start %s", s.File, d.Why, s.dataDir(), next),
		Remedy: "If that is what you want, restart the server. To keep the current data, run: " + s.command("accept"),
	}
}
