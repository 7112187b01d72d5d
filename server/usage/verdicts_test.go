package usage

import (
	"context"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func checkedWorld(t *testing.T) (*world, *condition.List) {
	w := newWorld(t)
	o := w.service.opts
	o.Conditions = condition.NewList(slog.New(slog.DiscardHandler))
	w.service = New(o)
	return w, o.Conditions
}

func TestLateCheckChangesNothing(t *testing.T) {
	for name, meanwhile := range map[string]func(*Service){
		"a later check": func(s *Service) { s.Check(context.Background()) },
		"the end":       (*Service).EndConditions,
	} {
		w, list := checkedWorld(t)
		o := &w.service.opts
		empty := o.Size
		o.Size = func(context.Context) (int64, int64, error) {
			o.Size = empty
			meanwhile(w.service)
			return o.QuotaBytes, o.QuotaBytes, nil
		}
		if w.service.Check(t.Context()); list.Holds(condition.NearlyFull) {
			t.Errorf("the condition has come back after %s", name)
		}
	}
}

func TestDatabaseThatHangs(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w, list := checkedWorld(t)
		w.inUse = w.service.opts.QuotaBytes
		w.service.Check(t.Context())
		w.service.opts.Size = func(ctx context.Context) (int64, int64, error) {
			<-ctx.Done()
			return 0, 0, ctx.Err()
		}
		impatient, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		o, _ := w.service.Overview(impatient, nil)
		if impatient.Err() != nil || o.GetSizeError() == "" || !list.Holds(condition.NearlyFull) {
			t.Errorf("got %v (%v), want an answer in time that keeps the condition", o, impatient.Err())
		}
	})
}

func TestNewLeaderHasTimeToFindTheBackup(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w, list := checkedWorld(t)
		for i, step := range []struct {
			after                   time.Duration
			inCharge, failing, late bool
		}{
			{after: time.Hour},
			{after: time.Second, inCharge: true},
			{inCharge: true, failing: true, late: true},
			{after: 2 * time.Minute, inCharge: true, late: true},
		} {
			time.Sleep(step.after)
			w.service.opts.Backups = func() (_, _ *usagepb.BackupState) {
				return &usagepb.BackupState{InCharge: step.inCharge, Failing: step.failing}, nil
			}
			if w.service.Check(t.Context()); list.Holds(condition.BackupLate) != step.late {
				t.Errorf("step %d: got %v", i, list.All())
			}
		}
	})
}

func TestBackupWithoutDatabase(t *testing.T) {
	w, list := checkedWorld(t)
	w.service.opts.SharedDatabase = true
	w.service.opts.Leader = func() uint64 { return 0 }
	w.service.opts.Backups = func() (_, _ *usagepb.BackupState) { return &usagepb.BackupState{InCharge: true, Failing: true}, nil }
	w.service.opts.RepairBackup = func() remedy.Plan { return remedy.Do(remedy.FreeSpace("/backup")) }
	w.service.Check(t.Context())
	i := slices.IndexFunc(list.All(), func(c condition.Condition) bool { return c.Name == condition.BackupFailing })
	if i < 0 || len(list.All()[i].Plan) > 0 {
		t.Errorf("got %v, want backup_failing without advice about its destination", list.All())
	}
}

// Right after a compaction the size is still high. If that count stood, new old versions could grow up to it unseen.
func TestOldVersionsAreCountedAgain(t *testing.T) {
	for size, holds := range map[int64]bool{50: false, 95: true, 105: true, 120: false} {
		if got := (&oldCount{size: 100}).holdsFor(oldCount{size: size}); got != holds {
			t.Errorf("size %d: got %v", size, got)
		}
	}
}
