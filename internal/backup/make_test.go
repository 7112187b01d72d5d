package backup

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
)

func TestMake(t *testing.T) {
	f := &fake{}
	steps := 0
	m := &Maker{Target: f, Cluster: 7, Now: fixed("2026-11-26T02:00:00.0005Z"), Progress: func() { steps++ }}
	made, err := m.Make(t.Context(), snapshotOf("content", 42))
	if err != nil {
		t.Fatal(err)
	}
	want := destination.Snapshot{Cluster: 7, Time: at("2026-11-26T02:00:00Z"), Revision: 42, Size: 7}
	if made.Snapshot != want || made.Left != nil || steps < 2 {
		t.Errorf("got %+v after %d progress calls, want revision 42, size 7 and at least 2 calls", made, steps)
	}
	if got := f.has(); !slices.Equal(got, []string{want.Name()}) || string(f.files[want.Name()]) != "content" {
		t.Errorf("got files %q, want only the new backup with the snapshot's content", got)
	}
}

// TestMakeFails checks that a failure leaves no bad backup and removes no old one.
func TestMakeFails(t *testing.T) {
	refused := errors.New("refused")
	refuse := func(context.Context) error { return refused }
	old := []string{"2026-11-24T02:00:00Z", "2026-11-25T02:00:00Z"}
	short := snapshotOf("cont", 42)
	short.Size = 7
	for name, c := range map[string]struct {
		target   *fake
		snapshot *Snapshot
		err      error
	}{
		"put":     {&fake{put: refuse}, snapshotOf("content", 42), refused},
		"open":    {&fake{open: refuse}, snapshotOf("content", 42), refused},
		"altered": {&fake{flip: true}, snapshotOf("content", 42), ErrAltered},
		"short":   {&fake{}, short, destination.ErrShort},
	} {
		want := c.target.with(7, old...).has()
		m := &Maker{Target: c.target, Cluster: 7, Keep: Keep{Count: 1}, Now: fixed("2026-11-26T02:00:00Z")}
		if made, err := m.Make(t.Context(), c.snapshot); !errors.Is(err, c.err) || made != nil {
			t.Errorf("%s: Make() = %+v, %v; want nil and this case's error", name, made, err)
		}
		if got := c.target.has(); !slices.Equal(got, want) {
			t.Errorf("%s: got files %q, want %q", name, got, want)
		}
	}
}

// TestMakeCancelled cancels the verification. The backup must be kept, because another server may rely on it.
// Only a backup that was found to be corrupt is removed.
func TestMakeCancelled(t *testing.T) {
	why := errors.New("why")
	for name, c := range map[string]struct {
		flip, readable bool
		want           error
		stay           int
	}{
		"not read":        {false, false, why, 1},
		"read, and whole": {false, true, nil, 1},
		"altered":         {true, true, ErrAltered, 0},
	} {
		ctx, cancel := context.WithCancelCause(t.Context())
		f := &fake{flip: c.flip, open: func(ctx context.Context) error {
			cancel(why)
			if c.readable {
				return nil
			}
			return ctx.Err()
		}}
		m := &Maker{Target: f, Cluster: 7, Now: fixed("2026-11-26T02:00:00Z")}
		if _, err := m.Make(ctx, snapshotOf("content", 42)); !errors.Is(err, c.want) {
			t.Errorf("%s: unexpected result of Make: %v", name, err)
		}
		if got := f.has(); len(got) != c.stay {
			t.Errorf("%s: got files %q, want the backup to stay unless it is corrupt", name, got)
		}
	}
}

func TestKeep(t *testing.T) {
	olds := []string{"2026-11-22T02:00:00Z", "2026-11-23T02:00:00Z", "2026-11-24T02:00:00Z", "2026-11-25T02:00:00Z"}
	for _, c := range []struct {
		keep    Keep
		olds    []string
		removed []string
	}{
		{Keep{}, olds, nil},
		{Keep{Count: 1}, olds, []string{olds[3], olds[2], olds[1], olds[0]}},
		{Keep{Count: 3}, olds, []string{olds[1], olds[0]}},
		{Keep{Count: 5}, olds, nil},
		{Keep{For: 2 * day}, olds, []string{olds[1], olds[0]}},
		{Keep{For: time.Minute}, olds, []string{olds[3], olds[2], olds[1], olds[0]}},
		// A backup stays if either rule selects it.
		{Keep{Count: 4, For: day}, olds, []string{olds[0]}},
		{Keep{Count: 2, For: 3 * day}, olds, []string{olds[0]}},
		// Backups dated in the future stay, and do not count towards Keep.Count.
		{Keep{Count: 2}, []string{"2036-01-01T00:00:00Z", "2037-01-01T00:00:00Z"}, nil},
		{Keep{Count: 3}, append([]string{"2036-01-01T00:00:00Z", "2037-01-01T00:00:00Z"}, olds...), []string{olds[1], olds[0]}},
		{Keep{For: day}, []string{"1970-01-01T00:00:00Z", olds[3], "2037-01-01T00:00:00Z"}, []string{"1970-01-01T00:00:00Z"}},
		// One gap alone may be a jump of the clock.
		{Keep{For: day}, []string{"1970-01-01T00:00:00Z"}, nil},
	} {
		f := (&fake{}).with(7, c.olds...).with(8, olds...)
		f.files["keelson-notes.txt"], f.files["etcd.db"] = nil, nil
		before := f.has()
		m := &Maker{Target: f, Cluster: 7, Keep: c.keep, Now: fixed("2026-11-26T02:00:00Z")}
		made, err := m.Make(t.Context(), snapshotOf("content", 42))
		strange := slices.ContainsFunc(c.olds, func(at string) bool { return at > "2026-11-26T02:00:00Z" })
		if err != nil || errors.Is(made.Left, ErrFutureBackups) != strange || made.Left != nil && !strange {
			t.Fatal(err, made.Left)
		}
		var removed []string
		for _, b := range made.Removed {
			removed = append(removed, b.Time.Format(time.RFC3339))
			before = slices.DeleteFunc(before, func(name string) bool { return name == b.Name() })
		}
		if !reflect.DeepEqual(removed, c.removed) {
			t.Errorf("%+v of %q: removed %q, want %q", c.keep, c.olds, removed, c.removed)
		}
		want := append(before, made.Name())
		slices.Sort(want)
		if got := f.has(); !slices.Equal(got, want) {
			t.Errorf("%+v: got files %q, want %q", c.keep, got, want)
		}
	}
}

// TestKeepRemovesCorrupt checks that retention removes a corrupt backup and does not count it.
func TestKeepRemovesCorrupt(t *testing.T) {
	olds := []string{"2026-11-23T02:00:00Z", "2026-11-24T02:00:00Z", "2026-11-25T02:00:00Z"}
	for _, c := range []struct {
		keep    Keep
		removed []string
	}{{Keep{}, nil}, {Keep{Count: 2}, []string{olds[2], olds[0]}}, {Keep{For: 36 * time.Hour}, []string{olds[2], olds[1], olds[0]}}} {
		f := (&fake{}).with(7, olds...)
		all, err := f.List(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		m := &Maker{Target: f, Cluster: 7, Keep: c.keep, Now: fixed("2026-11-26T02:00:00Z")}
		for _, b := range all {
			if b.Time.Equal(at(olds[2])) {
				m.Altered = []string{b.Name()}
			}
		}
		made, err := m.Make(t.Context(), snapshotOf("content", 42))
		if err != nil || made.Left != nil {
			t.Fatal(err, made)
		}
		var removed []string
		for _, b := range made.Removed {
			removed = append(removed, b.Time.Format(time.RFC3339))
		}
		if !slices.Equal(removed, c.removed) {
			t.Errorf("%+v: removed %q, want %q", c.keep, removed, c.removed)
		}
	}
}

// TestKeepsHigherRevisions checks that retention keeps backups with a higher revision than the new backup.
// They may come from another cluster or from before a data loss.
func TestKeepsHigherRevisions(t *testing.T) {
	f := (&fake{}).with(7, "2026-11-24T02:00:00Z", "2026-11-25T02:00:00Z")
	before := f.has()
	m := &Maker{Target: f, Cluster: 7, Keep: Keep{Count: 1, For: time.Hour}, Now: fixed("2026-11-26T02:00:00Z")}
	made, err := m.Make(t.Context(), snapshotOf("nothing", 0))
	if err != nil || !errors.Is(made.Left, ErrFutureBackups) || len(f.has()) != len(before)+1 {
		t.Errorf("Make() = %+v, %v, with files %q; want ErrFutureBackups in Left and no file removed", made, err, f.has())
	}
}

// TestRemovingRefused checks that a backup succeeds even if old ones cannot be removed.
func TestRemovingRefused(t *testing.T) {
	refused := errors.New("refused")
	refuse := func(context.Context) error { return refused }
	for _, f := range []*fake{{remove: refuse}, {list: refuse}} {
		f.with(7, "2026-11-25T02:00:00Z")
		m := &Maker{Target: f, Cluster: 7, Keep: Keep{Count: 1}, Now: fixed("2026-11-26T02:00:00Z")}
		made, err := m.Make(t.Context(), snapshotOf("content", 42))
		if err != nil || !errors.Is(made.Left, refused) || len(f.has()) != 2 {
			t.Errorf("Make() = %+v, %v, with files %q; want the refusal in Left and 2 files", made, err, f.has())
		}
	}
}

// TestOneRemovalFails checks that one failed removal does not prevent the others. A locked backup is not an error.
func TestOneRemovalFails(t *testing.T) {
	denied := errors.New("denied")
	for _, why := range []error{destination.ErrLocked, denied} {
		f := (&fake{}).with(7, "2026-11-23T02:00:00Z", "2026-11-24T02:00:00Z", "2026-11-25T02:00:00Z")
		asked := 0
		f.remove = func(context.Context) error {
			if asked++; asked == 1 {
				return fmt.Errorf("refused: %w", why)
			}
			return nil
		}
		m := &Maker{Target: f, Cluster: 7, Keep: Keep{Count: 1}, Now: fixed("2026-11-26T02:00:00Z")}
		made, err := m.Make(t.Context(), snapshotOf("content", 42))
		if err != nil || errors.Is(made.Left, denied) != (why == denied) || (len(made.Locked) == 1) != (why == destination.ErrLocked) || len(made.Removed) != 2 || len(f.has()) != 2 {
			t.Errorf("refusal %v: Make() = %+v, %v, with files %q; want the refusal reported and 2 other backups removed", why, made, err, f.has())
		}
	}
}
