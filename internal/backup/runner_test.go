package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// bench is a Runner under test, for use inside simtime.Test. The fake clock starts at 2000-01-01T00:00Z.
type bench struct {
	*Runner
	target  *fake
	follows atomic.Bool  // another server leads
	shift   atomic.Int64 // how far the wall clock is off
	asked   atomic.Int64 // number of snapshots taken
	stop    func()       // ends Run and waits for it
}

// run starts a runner with a daily schedule, at 02:00.
func run(t *testing.T, target *fake, set func(*Options)) *bench {
	t.Helper()
	b := &bench{target: target}
	o := Options{
		Source: func(context.Context) (*Snapshot, error) {
			n := b.asked.Add(1)
			return snapshotOf(fmt.Sprint("content ", n), n), nil
		},
		Target: target, Schedule: schedule(t, "CRON_TZ=UTC 0 2 * * *"), Cluster: 7, Logger: discard(),
		Leads: func() bool { return !b.follows.Load() },
		Now:   func() time.Time { return time.Now().Add(time.Duration(b.shift.Load())) },
	}
	if set != nil {
		set(&o)
	}
	b.Runner = NewRunner(o)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- b.Run(ctx) }()
	b.stop = func() {
		t.Helper()
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
	return b
}

// times returns the day and time of each backup in the target.
func (b *bench) times() (times []string) {
	for _, name := range b.target.has() {
		one, _ := destination.ParseSnapshotName(name)
		times = append(times, one.Time.Format("02 15:04"))
	}
	return times
}

func (b *bench) expect(t *testing.T, want ...string) {
	t.Helper()
	if got := b.times(); !slices.Equal(got, want) {
		t.Errorf("at %s there are backups of %q, want %q", time.Now().UTC().Format("02 15:04:05"), got, want)
	}
}

// TestRunner checks that an empty target gets a backup at once. After that, schedule and retention apply.
func TestRunner(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := run(t, &fake{}, func(o *Options) { o.Keep = Keep{Count: 2} })
		synctest.Wait()
		b.expect(t, "01 00:00")
		synctest.Sleep(2*time.Hour - time.Second)
		b.expect(t, "01 00:00")
		synctest.Sleep(2 * time.Second)
		b.expect(t, "01 00:00", "01 02:00")
		synctest.Sleep(24 * time.Hour)
		b.expect(t, "01 02:00", "02 02:00")
		s := b.Stats()
		if s.Successes != 3 || s.Failures != 0 || s.Failed || s.Running || s.Last.Revision != 3 || s.Last.Size != 9 {
			t.Errorf("unexpected stats: %+v", s)
		}
		b.stop()
	})
}

// TestMissedBackup checks that a server makes a backup at startup only if a scheduled backup was missed.
func TestMissedBackup(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := run(t, (&fake{}).with(7, "1999-12-31T01:00:00Z").with(8, "1999-12-31T23:00:00Z"), nil)
		synctest.Wait()
		b.expect(t, "31 01:00", "01 00:00", "31 23:00") // "31 23:00" is the backup of cluster 8
		b.stop()

		b = run(t, (&fake{}).with(7, "1999-12-31T02:00:01Z"), nil)
		synctest.Sleep(2*time.Hour - time.Second)
		b.expect(t, "31 02:00")
		if s := b.Stats(); s.Last.Time.Format("02 15:04") != "31 02:00" || !s.Tried.IsZero() {
			t.Errorf("unexpected stats: %+v", s)
		}
		synctest.Sleep(2 * time.Second)
		b.expect(t, "31 02:00", "01 02:00")
		b.stop()
	})
}

// TestSkipsBackupMadeByAnotherServer checks that a server skips a backup that another server has already made.
func TestSkipsBackupMadeByAnotherServer(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := run(t, (&fake{}).with(7, "1999-12-31T02:00:00Z"), nil)
		synctest.Sleep(2*time.Hour - time.Second)
		b.target.mu.Lock()
		b.target.with(7, "2000-01-01T02:00:00Z")
		b.target.mu.Unlock()
		synctest.Sleep(time.Hour)
		b.expect(t, "31 02:00", "01 02:00")
		if n := b.asked.Load(); n > 0 {
			t.Errorf("%d snapshots were taken", n)
		}
		b.stop()
	})
}

// TestInvalidBackupIsIgnored checks that the schedule ignores a backup that is corrupt or ahead of the store's revision.
func TestInvalidBackupIsIgnored(t *testing.T) {
	for name, c := range map[string]struct {
		set  func(*Options)
		want int64
	}{
		"trusted":          {nil, 0},
		"whole":            {func(o *Options) { o.Verify = func(io.Reader) error { return nil } }, 0},
		"not whole":        {func(o *Options) { o.Verify = func(io.Reader) error { return ErrAltered } }, 1},
		"of another store": {func(o *Options) { o.Revision = func() int64 { return 0 } }, 1},
		"of this store":    {func(o *Options) { o.Revision = func() int64 { return 1000 } }, 0},
	} {
		simtime.Test(t, func(t *testing.T) {
			b := run(t, (&fake{}).with(7, "1999-12-31T23:00:00Z"), c.set)
			synctest.Wait()
			if n := b.asked.Load(); n != c.want {
				t.Errorf("%s: %d backups were made, want %d", name, n, c.want)
			}
			b.stop()
		})
	}
}

// TestVerificationIsRetried checks that the Runner retries the verification of a backup that it cannot read.
// Until the read succeeds, the Runner must not report that backup as good, and must not make a new one.
func TestVerificationIsRetried(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var away atomic.Bool
		away.Store(true)
		b := run(t, (&fake{open: func(context.Context) error {
			if away.Load() {
				return errors.New("away")
			}
			return nil
		}}).with(7, "1999-12-31T23:00:00Z"), func(o *Options) { o.Verify = func(io.Reader) error { return nil } })
		synctest.Wait()
		if s := b.Stats(); b.asked.Load() != 0 || !s.Last.Time.IsZero() {
			t.Errorf("got %d snapshots and stats %+v, want no snapshot and no last backup", b.asked.Load(), s)
		}
		away.Store(false)
		synctest.Sleep(time.Minute)
		if s := b.Stats(); b.asked.Load() != 0 || s.Last.Time.IsZero() {
			t.Errorf("got %d snapshots and stats %+v, want no snapshot and the stored backup as Last", b.asked.Load(), s)
		}
		b.stop()
	})
}

// TestLeaderChange changes the leader during a backup. The new leader must make the backup.
func TestLeaderChange(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		target := (&fake{}).with(7, "1999-12-31T02:00:00Z")
		var fast atomic.Bool
		target.put = func(ctx context.Context) error {
			if !fast.Load() {
				return hangs(ctx)
			}
			return nil
		}
		a, b := run(t, target, nil), run(t, target, nil)
		b.follows.Store(true)
		synctest.Sleep(2*time.Hour + time.Second)
		if a.asked.Load() != 1 || b.asked.Load() != 0 {
			t.Errorf("the servers took %d and %d snapshots, want 1 and 0", a.asked.Load(), b.asked.Load())
		}
		a.follows.Store(true)
		fast.Store(true)
		b.follows.Store(false)
		synctest.Sleep(time.Minute)
		a.expect(t, "31 02:00", "01 02:00")
		if a.asked.Load() != 1 || b.asked.Load() != 1 {
			t.Errorf("the servers took %d and %d snapshots, want 1 each", a.asked.Load(), b.asked.Load())
		}
		if s := a.Stats(); s.Failures > 0 || s.Running {
			t.Errorf("lost leadership must not count as a failure: %+v", s)
		}
		// The first server becomes the leader again. It must not repeat the backup that the other server has made.
		a.follows.Store(false)
		b.follows.Store(true)
		synctest.Sleep(time.Hour)
		a.expect(t, "31 02:00", "01 02:00")
		a.stop()
		b.stop()
	})
}

// TestLeaderChangeDuringVerify checks that the stored backup is verified by the new leader, and is not removed by the old leader.
func TestLeaderChangeDuringVerify(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		target := (&fake{}).with(7, "1999-12-31T02:00:00Z")
		var next atomic.Bool
		counted := make(chan struct{})
		target.open = func(ctx context.Context) error {
			if next.Load() {
				return nil
			}
			<-ctx.Done()
			<-counted // block the old leader until the new leader has verified the backup
			return ctx.Err()
		}
		trust := func(o *Options) {
			o.Verify = func(r io.Reader) error { _, err := io.Copy(io.Discard, r); return err }
		}
		next.Store(true)
		a, b := run(t, target, trust), run(t, target, trust)
		b.follows.Store(true)
		synctest.Sleep(time.Hour)
		next.Store(false)
		synctest.Sleep(time.Hour + time.Second)
		a.expect(t, "31 02:00", "01 02:00")
		a.follows.Store(true)
		synctest.Sleep(10 * time.Second)
		next.Store(true)
		b.follows.Store(false)
		synctest.Sleep(time.Minute)
		close(counted)
		synctest.Sleep(time.Hour)
		a.expect(t, "31 02:00", "01 02:00")
		if last := b.Stats().Last.Time; a.asked.Load() != 1 || b.asked.Load() != 0 || !last.Equal(at("2000-01-01T02:00:00Z")) {
			t.Errorf("snapshots: %d, %d; the last backup is of %v", a.asked.Load(), b.asked.Load(), last)
		}
		a.stop()
		b.stop()
	})
}

// TestSweepBeforeSpaceCheck checks that incomplete files are removed before the free space is checked.
func TestSweepBeforeSpaceCheck(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		path := t.TempDir()
		left := filepath.Join(path, destination.Snapshot{Cluster: 7, Time: at("1999-12-31T02:00:00Z"), Revision: 1}.Name()+".1"+".part")
		write(t, left)
		b := run(t, &fake{}, func(o *Options) {
			o.Target = destination.NewWriteDir(path)
			o.Ready = func(context.Context) error {
				if _, err := os.Stat(left); err == nil {
					return destination.ErrNoRoom
				}
				return nil
			}
		})
		synctest.Sleep(time.Minute)
		if s := b.Stats(); s.Successes != 1 || s.Failures > 0 {
			t.Errorf("unexpected stats: %+v", s)
		}
		b.stop()
	})
}

// TestOtherClusters checks that other clusters' backups are kept, and are reported in the metrics and the log.
func TestOtherClusters(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		target := (&fake{}).with(7, "1999-12-31T23:00:00Z")
		b := run(t, target, func(o *Options) { o.Keep, o.Logger = Keep{Count: 1}, slog.New(slog.NewTextHandler(&log, nil)) })
		logged := func(of string) int {
			return strings.Count(log.String(), "backups of other clusters are here; they are not removed\" target=fake/ backups="+of)
		}
		synctest.Sleep(time.Hour)
		if got := collected(t, b.Runner); logged("") != 0 || got["keelson_backup_others"] != 0 {
			t.Errorf("want no backups of other clusters; got metrics %v, log:\n%s", got, log.String())
		}
		target.mu.Lock()
		target.with(8, "1999-12-31T02:00:00Z", "1999-12-30T02:00:00Z").with(9, "1999-12-31T02:00:00Z")
		target.mu.Unlock()
		synctest.Sleep(2 * time.Hour)
		got := collected(t, b.Runner)
		if logged("3 total-bytes=9") != 1 || got["keelson_backup_others"] != 3 || got["keelson_backup_others_size_bytes"] != 9 || len(target.has()) != 4 {
			t.Errorf("want 3 backups of other clusters kept, counted and logged once; got metrics %v, files %q, log:\n%s", got, target.has(), log.String())
		}
		b.follows.Store(true)
		synctest.Sleep(time.Minute)
		if v, ok := collected(t, b.Runner)["keelson_backup_others"]; ok {
			t.Errorf("a follower exports %v, want no value", v)
		}
		b.follows.Store(false)
		synctest.Sleep(time.Minute)
		if logged("3 total-bytes=9") != 2 {
			t.Errorf("other backups were not logged after regaining leadership\n%s", log.String())
		}
		b.stop()
	})
}

// TestRetry checks the exponential backoff, and its reset when the next backup is due.
func TestRetry(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var tries []time.Duration
		var works atomic.Bool
		start := time.Now()
		fail := func(context.Context) error {
			if works.Load() {
				return nil
			}
			tries = append(tries, time.Since(start).Round(time.Second))
			return errors.New("refused")
		}
		b := run(t, &fake{put: fail}, func(o *Options) { o.Schedule = schedule(t, "@every 1h") })
		synctest.Sleep(90 * time.Second)
		want := []time.Duration{0, 5 * time.Second, 15 * time.Second, 35 * time.Second, 75 * time.Second}
		if !slices.Equal(tries, want) {
			t.Errorf("tries at %v, want %v", tries, want)
		}
		if s := b.Stats(); !s.Failed || s.Failures != 5 || s.Successes != 0 || !s.Last.Time.IsZero() {
			t.Errorf("unexpected stats: %+v", s)
		}
		works.Store(true)
		synctest.Sleep(10 * time.Minute)
		b.expect(t, "01 00:02")
		if s := b.Stats(); s.Failed || s.Successes != 1 {
			t.Errorf("unexpected stats: %+v", s)
		}
		b.stop()
	})
	simtime.Test(t, func(t *testing.T) {
		tries := 0
		fail := func(context.Context) error {
			tries++
			return errors.New("no such bucket")
		}
		b := run(t, &fake{list: fail}, func(o *Options) { o.Schedule = schedule(t, "CRON_TZ=UTC * * * * *") })
		synctest.Sleep(10 * time.Minute)
		// Expect four attempts in each minute: after 0, 5, 15 and 35 seconds.
		if tries < 40 || tries > 44 {
			t.Errorf("got %d attempts, want 40 to 44", tries)
		}
		if s := b.Stats(); !s.Failed || s.Failures != uint64(tries) {
			t.Errorf("unexpected stats: %+v", s)
		}
		b.stop()
	})
}

// TestClockJumps checks that a forward jump of the clock triggers a backup.
// After the clock jumps back, that backup is dated in the future, and must not delay the next backups.
func TestClockJumps(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := run(t, (&fake{}).with(7, "1999-12-31T02:00:00Z"), func(o *Options) { o.Keep = Keep{Count: 3} })
		synctest.Sleep(time.Minute)
		const years = 10 * 365 * 24 * time.Hour
		b.shift.Store(int64(years))
		synctest.Sleep(time.Minute)
		b.expect(t, "31 02:00", "29 00:01")
		b.shift.Store(0)
		synctest.Sleep(time.Minute)
		b.expect(t, "31 02:00", "29 00:01")
		synctest.Sleep(2 * time.Hour)
		b.expect(t, "31 02:00", "01 02:00", "29 00:01")
		synctest.Sleep(24 * time.Hour)
		b.expect(t, "31 02:00", "01 02:00", "02 02:00", "29 00:01")
		// After a small jump back, the newest backup is still used for scheduling, so no extra backup is made.
		synctest.Sleep(30 * time.Second)
		b.shift.Store(int64(-10 * time.Minute))
		synctest.Sleep(time.Hour)
		b.expect(t, "31 02:00", "01 02:00", "02 02:00", "29 00:01")
		b.stop()
	})
}

// TestMissingDir checks that backups fail while the target's parent directory is missing, and succeed once it exists.
func TestMissingDir(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		above := filepath.Join(t.TempDir(), "mounted")
		dir := destination.NewWriteDir(filepath.Join(above, "backups"))
		b := run(t, &fake{}, func(o *Options) { o.Target = dir })
		synctest.Sleep(time.Second)
		if s := b.Stats(); s.Failures != 1 || !s.Failed {
			t.Errorf("unexpected stats: %+v", s)
		}
		if got := collected(t, b.Runner); got["keelson_backup_attempts_total failure"] != 1 {
			t.Errorf("got metrics %v, want one failed attempt", got)
		}
		if err := os.Mkdir(above, 0o700); err != nil {
			t.Fatal(err)
		}
		synctest.Sleep(time.Hour)
		if all, err := dir.List(t.Context()); err != nil || len(all) != 1 || b.Stats().Successes != 1 {
			t.Errorf("List() = %v, %v, with stats %+v; want one backup and one success", all, err, b.Stats())
		}
		b.stop()
	})
}

// TestFollowerLogs checks that a follower logs exactly one line about its access to the target. This holds even if the target hangs.
func TestFollowerLogs(t *testing.T) {
	for name, list := range map[string]func(context.Context) error{
		"fails": func(context.Context) error { return errors.New("nothing is there") }, "hangs": hangs, "is well": nil,
	} {
		simtime.Test(t, func(t *testing.T) {
			var log bytes.Buffer
			target := &fake{list: list}
			b := &bench{target: target}
			b.Runner = NewRunner(Options{Target: target, Leads: func() bool { return false }, Logger: slog.New(slog.NewTextHandler(&log, nil))})
			ctx, cancel := context.WithCancel(t.Context())
			done := make(chan error)
			go func() { done <- b.Run(ctx) }()
			synctest.Sleep(time.Hour)
			cancel()
			if err := <-done; err != nil {
				t.Error(err)
			}
			want := "this server could not make backups if"
			if list == nil {
				want = "this server makes backups only while it is the leader"
			}
			if lines := strings.Count(log.String(), "\n"); lines != 1 || !strings.Contains(log.String(), want) {
				t.Errorf("with a target that %s the log says %s", name, &log)
			}
			if s := b.Stats(); s != (Stats{}) {
				t.Errorf("unexpected stats: %+v", s)
			}
		})
	}
}

// TestNotReady checks that no snapshot is taken while Ready fails.
func TestNotReady(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var full atomic.Bool
		full.Store(true)
		b := run(t, &fake{}, func(o *Options) {
			o.Ready = func(context.Context) error {
				if full.Load() {
					return destination.ErrNoRoom
				}
				return nil
			}
		})
		synctest.Sleep(time.Minute)
		if n := b.asked.Load(); n > 0 || b.Stats().Failures == 0 {
			t.Errorf("%d snapshots were made, %+v", n, b.Stats())
		}
		full.Store(false)
		synctest.Sleep(time.Hour)
		if b.Stats().Successes != 1 {
			t.Errorf("unexpected stats: %+v", b.Stats())
		}
		b.stop()
	})
}

// TestFollowerMetrics checks that a former leader stops exporting the metric keelson_backup_last_result.
func TestFollowerMetrics(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		b := run(t, &fake{}, nil)
		synctest.Sleep(time.Minute)
		b.follows.Store(true)
		got := collected(t, b.Runner)
		if v, ok := got["keelson_backup_last_result"]; ok {
			t.Errorf("a follower exports the last result %v, want no value", v)
		}
		if v := got["keelson_backup_attempts_total success"]; v != 1 {
			t.Errorf("got %v successes, want 1", v)
		}
		b.stop()
	})
}

func TestMetrics(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		before := collected(t, NewRunner(Options{Target: &fake{}, Logger: discard(), Leads: func() bool { return true }}))
		for _, name := range []string{"keelson_backup_last_success_timestamp_seconds", "keelson_backup_last_result"} {
			if v, ok := before[name]; ok {
				t.Errorf("%s is %v before anything was done", name, v)
			}
		}
		b := run(t, &fake{}, nil)
		synctest.Sleep(10 * time.Minute)
		got := collected(t, b.Runner)
		for name, want := range map[string]float64{
			"keelson_backup_last_success_timestamp_seconds": 946684800, "keelson_backup_last_success_age_seconds": 600,
			"keelson_backup_last_success_size_bytes": 9, "keelson_backup_last_success_revision": 1,
			"keelson_backup_last_result": 1, "keelson_backup_in_progress": 0,
			"keelson_backup_attempts_total success": 1, "keelson_backup_attempts_total failure": 0,
		} {
			if v, ok := got[name]; !ok || v != want {
				t.Errorf("%s is %v, %v; want %v", name, v, ok, want)
			}
		}
		b.stop()
	})
}

func TestFailedListingEndsBeforeTheNextBackup(t *testing.T) {
	for _, outage := range []time.Duration{time.Second, time.Minute, time.Hour} {
		simtime.Test(t, func(t *testing.T) {
			b := run(t, (&fake{list: failsFor(outage)}).with(7, "1999-12-31T02:00:01Z"), nil)
			defer b.stop()
			if synctest.Sleep(0); !b.Stats().Failed {
				t.Error("the listing has not failed")
			}
			if synctest.Sleep(outage + 2*backupBackoff.Max); b.Stats().Failed || b.Stats().Successes > 0 {
				t.Errorf("after an outage of %v: %+v", outage, b.Stats())
			}
		})
	}
}

// The read-back of a backup fails. Its removal times out, and takes effect later. The schedule must not count on that backup meanwhile.
func TestLateRemovalTakesNoCountedBackup(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var away atomic.Bool
		away.Store(true)
		fails := func(context.Context) error {
			if away.Load() {
				return errors.New("timed out")
			}
			return nil
		}
		b := run(t, &fake{open: fails, remove: fails}, nil)
		defer b.stop()
		synctest.Wait()
		discarded := b.target.has()
		away.Store(false)
		synctest.Sleep(time.Minute)
		assert.OK(t, b.target.Remove(t.Context(), discarded[0]))
		if len(b.target.has()) == 0 {
			t.Error("no backup is left")
		}
	})
}
