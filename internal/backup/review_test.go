package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

const day = 24 * time.Hour

// guardedStore is a store whose Runner has all guards on. A test sets its revision.
type guardedStore struct {
	*bench
	revision atomic.Int64
	found    atomic.Pointer[Findings]
}

func runGuarded(t *testing.T, target *fake, revision int64, set func(*Options)) *guardedStore {
	s := new(guardedStore)
	s.revision.Store(revision)
	s.found.Store(new(Findings))
	s.bench = run(t, target, func(o *Options) {
		o.Source = func(context.Context) (*Snapshot, error) { return snapshotOf("content", s.revision.Load()), nil }
		o.Committed = func(context.Context) (int64, error) { return s.revision.Load(), nil }
		o.Report = func(f Findings) { s.found.Store(&f) }
		o.Keep, o.KeepEncrypted = Keep{Count: 1}, true
		if set != nil {
			set(o)
		}
	})
	synctest.Wait()
	return s
}

// wantBuried checks the revision of the reported backup. 0 stands for none.
func (s *guardedStore) wantBuried(t *testing.T, revision int64) (b destination.Snapshot) {
	t.Helper()
	if e := s.found.Load().Buried; e != nil {
		b = e.Backup
	}
	if b.Revision != revision {
		t.Errorf("revision %d is reported as buried, want %d", b.Revision, revision)
	}
	return b
}

// daily returns a target with a backup on each of the last days. The last has revision 100, and each earlier one has one less.
func daily(days int) *fake {
	f := &fake{files: map[string][]byte{}}
	for i := range days {
		f.files[destination.Snapshot{Cluster: 7, Time: at("1999-12-31T02:00:00Z").AddDate(0, 0, -i), Revision: int64(100 - i)}.Name()] = []byte("old")
	}
	return f
}

// missing counts the names that a target no longer has.
func (f *fake) missing(names []string) int {
	has := f.has()
	return len(slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(has, name) }))
}

func TestBuriedSnapshotIsKept(t *testing.T) {
	slow.Test(t)
	for name, goBack := range map[string]func(*testing.T, *fake) *guardedStore{
		"at once": func(t *testing.T, f *fake) *guardedStore { return runGuarded(t, f, 99, nil) },
		"the place is away": func(t *testing.T, f *fake) *guardedStore {
			f.list = failsFor(time.Hour)
			return runGuarded(t, f, 99, nil)
		},
		"the mark is refused": func(t *testing.T, f *fake) *guardedStore {
			f.putObject = failsFor(day)
			return runGuarded(t, f, 99, nil)
		},
		"the clock went back too": func(t *testing.T, f *fake) *guardedStore {
			return runGuarded(t, f, 99, func(o *Options) { o.Now = func() time.Time { return time.Now().Add(-2 * day) } })
		},
		"a client writes before the runner begins": func(t *testing.T, f *fake) *guardedStore {
			return runGuarded(t, f, 149, func(o *Options) { o.Loaded, o.LoadedAt = 99, time.Now() })
		},
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				f := daily(3)
				before := f.has()
				s := goBack(t, f)
				s.revision.Store(200)
				synctest.Sleep(2 * day)
				s.wantBuried(t, 100)
				s.stop()

				s = runGuarded(t, f, 300, nil)
				defer s.stop()
				synctest.Sleep(day)
				if f.missing(before) > 0 || s.Stats().Last.Revision != 300 {
					t.Errorf("the target has %q, want the old backups and new ones", f.has())
				}
				if err := destination.PutMark(t.Context(), f, s.wantBuried(t, 100), destination.Accepted); err != nil {
					t.Fatal(err)
				}
				synctest.Sleep(time.Minute)
				s.wantBuried(t, 0)
				if synctest.Sleep(day); len(f.has()) != 1 {
					t.Errorf("the target has %q, want one backup and no mark", f.has())
				}
			})
		})
	}
}

func TestMarkThatCannotBeWritten(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		f := daily(3)
		f.putObject = failsFor(90 * time.Minute)
		s := runGuarded(t, f, 99, nil)
		defer s.stop()
		for _, want := range []bool{true, false} {
			if synctest.Sleep(time.Hour); s.found.Load().Unmarked != want {
				t.Errorf("the findings are %+v, want Unmarked %v", s.found.Load(), want)
			}
		}
	})
}

func failsFor(d time.Duration) func(context.Context) error {
	until := time.Now().Add(d)
	return func(context.Context) error {
		if time.Now().Before(until) {
			return errors.New("refused")
		}
		return nil
	}
}

// Another server's clock is behind, so its new backup seems older than this server's start.
func TestNewLeaderFindsNothingBuried(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var leads atomic.Bool
		f := daily(1)
		s := runGuarded(t, f, 100, func(o *Options) { o.Leads = leads.Load })
		defer s.stop()
		s.revision.Store(200)
		_ = f.PutObject(t.Context(), destination.Snapshot{Cluster: 7, Time: time.Now().Add(-time.Hour), Revision: 150}.Name(), nil)
		leads.Store(true)
		synctest.Sleep(time.Minute)
		s.wantBuried(t, 0)
	})
}

// The leader makes a backup between a follower's start and its first listing. The follower's clock is ahead.
func TestStartingFollowerBuriesNothing(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var leads atomic.Bool
		f := daily(1)
		f.list = failsFor(time.Second)
		s := runGuarded(t, f, 100, func(o *Options) { o.Leads = leads.Load })
		defer s.stop()
		s.revision.Store(200)
		_ = f.PutObject(t.Context(), destination.Snapshot{Cluster: 7, Time: time.Now().Add(-time.Hour), Revision: 150}.Name(), nil)
		synctest.Sleep(time.Minute)
		leads.Store(true)
		synctest.Sleep(time.Minute)
		s.wantBuried(t, 0)
	})
}

func TestCloneRemovesNothing(t *testing.T) {
	slow.Test(t)
	for _, revision := range []int64{1, 99, 98 + lineage.RestoreDistance} {
		simtime.Test(t, func(t *testing.T) {
			f := daily(3)
			before := f.has()
			clone := runGuarded(t, f, revision, nil)
			defer clone.stop()
			if synctest.Sleep(3 * day); f.missing(before) > 0 || clone.Stats().Successes < 3 {
				t.Errorf("a clone at revision %d leaves %q", revision, f.has())
			}
		})
	}
}

// A clone that is behind marks each new backup of production. That must not make the next one due.
func TestCloneKeepsSchedule(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		f := daily(3)
		clone := runGuarded(t, f, 99, func(o *Options) { o.Ready = failsFor(day) }) // production would count the clone's backups
		defer clone.stop()
		production := runGuarded(t, f, 200, nil)
		defer production.stop()
		synctest.Sleep(6 * time.Hour)
		if n := production.Stats().Successes; n > 2 {
			t.Errorf("a daily schedule has made %d backups in six hours", n)
		}
	})
}

func TestWrongClockRemovesNothing(t *testing.T) {
	slow.Test(t)
	for _, jump := range []time.Duration{400 * day, 5 * day, -400 * day} {
		simtime.Test(t, func(t *testing.T) {
			f := daily(6)
			before := f.has()
			// runFor runs a server whose clock is off.
			runFor := func(d, off time.Duration, revision int64) {
				s := runGuarded(t, f, revision, func(o *Options) {
					o.Keep, o.Now = Keep{For: 10 * day}, func() time.Time { return time.Now().Add(off) }
				})
				synctest.Sleep(d)
				s.stop()
			}
			runFor(day, jump, 200)
			runFor(day, jump, 300)
			if f.missing(before) > 0 {
				t.Errorf("a jump by %v leaves %q", jump, f.has())
			}
			if runFor(12*day, max(jump, 0), 400); f.missing(before) != len(before) {
				t.Errorf("after a jump by %v, old backups do not expire: %q", jump, f.has())
			}
		})
	}
}

func TestSlowerScheduleStillExpires(t *testing.T) {
	slow.Test(t)
	simtime.Test(t, func(t *testing.T) {
		f := &fake{}
		for minute := range 60 {
			f.with(7, fmt.Sprintf("1999-12-31T01:%02d:00Z", minute))
		}
		before := f.has()
		s := runGuarded(t, f, 100, func(o *Options) { o.Keep = Keep{For: 2 * day} })
		defer s.stop()
		if synctest.Sleep((pausesInPeriod + 2) * day); f.missing(before) != len(before) {
			t.Errorf("the target has %q", f.has())
		}
	})
}

func TestEncryptionEndsOnlyOnRequest(t *testing.T) {
	slow.Test(t)
	for name, last := range map[string]destination.Snapshot{
		"a restart":        {Cluster: 7, Time: at("1999-12-31T02:00:00Z"), Revision: 100},
		"a new cluster ID": {Cluster: 8, Time: at("1999-12-31T02:00:00Z"), Revision: 500},
		"an old image":     {Cluster: 7, Time: at("1999-12-31T02:00:00Z"), Revision: 500},
		"a wrong clock":    {Cluster: 7, Time: at("2036-01-01T00:00:00Z"), Revision: 100},
	} {
		simtime.Test(t, func(t *testing.T) {
			last.Encrypted = true
			f := &fake{files: map[string][]byte{last.Name(): nil}}
			for i, c := range []struct{ keep, refused bool }{{true, true}, {false, false}, {true, false}} {
				s := runGuarded(t, f, 200, func(o *Options) { o.KeepEncrypted = c.keep })
				synctest.Sleep(day)
				if s.found.Load().Unencrypted != c.refused || (s.Stats().Successes == 0) != c.refused {
					t.Errorf("%s, start %d: %+v, and the target has %q", name, i, s.found.Load(), f.has())
				}
				s.stop()
			}
		})
	}
}

// An old disk image also has the old flags, from before the encryption began.
func TestOldImageKeepsEncryption(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		f := daily(3)
		f.files[destination.Snapshot{Cluster: 7, Time: at("1999-12-31T03:00:00Z"), Revision: 500, Encrypted: true}.Name()] = nil
		s := runGuarded(t, f, 100, nil)
		defer s.stop()
		if synctest.Sleep(day); !s.found.Load().Unencrypted || s.Stats().Successes > 0 {
			t.Errorf("the target has %q, want no new backup", f.has())
		}
	})
}

func TestSeveralJumpsRemoveNothing(t *testing.T) {
	for _, c := range []struct {
		interval time.Duration
		days     []int
	}{{day, []int{0, 400, 800}}, {day, []int{0, 20, 40, 60}}, {0, []int{0, 400, 800}}, {0, []int{0, 1, 2, 400, 800, 1200}}} {
		m := &Maker{Target: &fake{}, Keep: Keep{For: 30 * day}, Interval: c.interval}
		for _, n := range c.days {
			m.Now = func() time.Time { return time.Unix(0, 0).AddDate(0, 0, n) }
			if made, err := m.Make(t.Context(), snapshotOf("content", 1)); err != nil || len(made.Removed) > 0 {
				t.Errorf("%v, day %d: got %+v and error %v", c, n, made, err)
			}
		}
	}
}
