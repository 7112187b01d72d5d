package audit_test

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

const continuous, scheduled = "--backup-continuous=5s", "--backup-schedule=@every 1h"

// bucket is a directory with faults.
type bucket struct {
	*destination.Directory
	readOnly, unreadable, hangs atomic.Bool
	listings                    atomic.Int64
}

func (b *bucket) PutObject(ctx context.Context, name string, data []byte) error {
	if b.readOnly.Load() {
		return &fs.PathError{Op: "write", Path: name, Err: fs.ErrPermission}
	}
	return b.Directory.PutObject(ctx, name, data)
}

func (b *bucket) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	if b.unreadable.Load() && strings.Contains(name, "base-") {
		return nil, fs.ErrPermission
	}
	return b.Directory.ReadObject(ctx, name, offset, length)
}

func (b *bucket) ScanObjects(ctx context.Context, prefix string, begin func() destination.Visitor) error {
	b.listings.Add(1)
	for b.hangs.Load() {
		time.Sleep(time.Second)
	}
	return b.Directory.ScanObjects(ctx, prefix, begin)
}

type site struct {
	*nt.Site
	t       *testing.T
	dir     string
	bucket  *bucket
	running []int
	// These are from the last status.
	inCharge int
	backup   *usagepb.BackupState
	remedies string
}

func newSite(t *testing.T, count int, flags ...string) *site {
	s := &site{t: t, dir: filepath.Join(t.TempDir(), "backup")}
	s.bucket = &bucket{Directory: destination.NewWriteDir(s.dir)}
	s.Site = nt.NewSite(t, count, append(flags, "--backup-to="+nt.Bucket(t, s.bucket))...)
	s.running = s.All()
	s.Start(s.running...)
	s.Put(0, "first")
	return s
}

// want asks once. The argument is the state of the promise, or the conditions that break it.
func (s *site) want(want string) *condition.Reach {
	s.t.Helper()
	var all []*usagepb.OverviewResponse
	s.remedies = ""
	for _, i := range s.running {
		s.Call(i, "the status", func(_ context.Context, conn *grpc.ClientConn) error {
			o, err := usagepb.NewUsageClient(conn).Overview(s.t.Context(), &usagepb.OverviewRequest{ProveMs: 3000})
			if err == nil {
				all = append(all, o)
			}
			return err
		})
		o := all[len(all)-1]
		for _, b := range []*usagepb.BackupState{o.ScheduledBackup, o.ContinuousBackup} {
			if b.GetInCharge() {
				s.inCharge, s.backup = i, b
			}
		}
		for _, c := range o.Conditions {
			s.remedies += c.Text + ". " + c.Remedy + "\n"
		}
	}
	e := health.JoinPromises(all, nil, nil)[condition.Restore]
	got := []string{string(e.State)}
	if e.State == condition.Broken {
		got = nil
	}
	for _, c := range e.Against {
		got = append(got, string(c.Name))
	}
	if strings.Join(got, " ") != want {
		s.t.Fatalf("the promise is %v, want %s: %s\n%s", got, want, e.Text, s.remedies)
	}
	return e.Reach
}

func (s *site) accept() {
	flags := regexp.MustCompile(`(?:--backup-store=(\w+) )?--lost=(\w+)`).FindStringSubmatch(s.remedies)
	id, err := audit.ParseLossID(flags[2])
	assert.OK(s.t, err)
	accept, err := audit.PrepareAccept(s.t.Context(), s.bucket, flags[1], id)
	assert.OK(s.t, err)
	assert.OK(s.t, accept())
}

func (s *site) files(pattern string) []string {
	all, err := filepath.Glob(filepath.Join(s.dir, pattern))
	assert.OK(s.t, err)
	return all
}

func (s *site) restart(meanwhile func()) {
	s.Stop(0)
	meanwhile()
	s.Start(0)
	s.AwaitCluster(0)
}

func (s *site) write(times int, pause time.Duration) (revision int64) {
	for range times {
		revision = s.Put(s.running[0], "k")
		time.Sleep(pause)
	}
	return revision
}

func (s *site) unloaded() condition.State {
	return audit.Unloaded{Place: s.bucket, Remedies: restore.Remedies{Flags: new(config.Options)}, Now: time.Now()}.Evidence(s.t.Context()).State
}

func bothKinds(t *testing.T, test func(t *testing.T, kind string)) {
	bubble.Run(t, "continuous", func(t *testing.T) { test(t, continuous) })
	bubble.Run(t, "scheduled", func(t *testing.T) { test(t, scheduled) })
}

func TestDeletedBackup(t *testing.T) {
	bothKinds(t, func(t *testing.T, kind string) {
		s := newSite(t, 1, kind)
		before := s.want("kept")
		s.write(1, time.Second)
		away := filepath.Join(t.TempDir(), "away")
		assert.OK(t, os.Rename(s.dir, away))
		assert.Equal(t, s.unloaded(), condition.Broken)
		s.want("backup_lost")
		assert.Equal(t, s.unloaded(), condition.Kept)
		s.restart(func() {})
		s.want("backup_lost")
		assert.OK(t, os.CopyFS(s.dir, os.DirFS(away)))
		s.want("kept")

		s.write(1, time.Second)
		s.restart(func() { assert.OK(t, os.RemoveAll(s.dir)) })
		s.AwaitCondition(condition.BackupLost, 1, 0)
		s.want("backup_lost")
		s.accept()
		assert.Equal(t, s.want("kept").Oldest.After(before.Oldest), true)
	})
}

func TestLossOutlastsTheLeader(t *testing.T) {
	bothKinds(t, func(t *testing.T, kind string) {
		s := newSite(t, 3, kind)
		s.want("kept")
		s.running[0], s.running[s.inCharge] = s.inCharge, 0 // a real status asks all at once
		s.write(1, time.Second)
		assert.OK(t, os.RemoveAll(s.dir))
		s.want("backup_lost")
		former := s.inCharge
		s.Stop(former)
		s.running = s.running[1:]
		s.write(1, 0)
		s.want("backup_lost")
		s.accept()
		s.want("kept")

		s.Flags = append(s.Flags, "--backup-to="+nt.Bucket(t, destination.NewWriteDir(t.TempDir())))
		s.Start(former)
		s.Put(former, "k")
		s.running = s.All()
		s.want("backup_not_shared")
	})
}

func TestDifferenceFromTheServer(t *testing.T) {
	bubble.Run(t, "marked", func(t *testing.T) {
		s := newSite(t, 1, continuous)
		s.want("kept")
		catalog, err := archive.List(t.Context(), s.bucket)
		assert.OK(t, err)
		store := catalog.Stores[0]
		assert.OK(t, store.MarkDifferent(t.Context(), store.Timelines[0]))
		s.want("backup_failing")
		assert.OK(t, store.UnmarkDifferent(t.Context(), store.Timelines[0]))
		s.want("kept")
	})
}

func TestDamagedFiles(t *testing.T) {
	slow.Test(t)
	harms := map[string]func(path string, data []byte) error{
		"deleted": func(path string, _ []byte) error { return os.Remove(path) },
		"emptied": func(path string, _ []byte) error { return os.Truncate(path, 0) },
		"cut":     func(path string, data []byte) error { return os.Truncate(path, int64(len(data)-1)) },
		"altered": func(path string, data []byte) error {
			data = slices.Clone(data)
			data[len(data)-1]++
			return os.WriteFile(path, data, 0o600)
		},
	}
	for _, c := range []struct {
		name, kind, pattern string
		index               int
	}{
		{"base", continuous, "continuous/v1/*/*/base-*", 0},
		{"log", continuous, "continuous/v1/*/*/log-*", 1},
		{"old snapshot", "--backup-schedule=@every 8s", "*.db", 1},
		{"last snapshot", scheduled, "*.db", 0},
	} {
		for name, harm := range harms {
			bubble.Run(t, c.name+" "+name, func(t *testing.T) {
				s := newSite(t, 1, c.kind, "--history-retention=0")
				s.want("kept")
				revision := s.write(4, 5500*time.Millisecond)
				s.Call(0, "a compaction", func(ctx context.Context, conn *grpc.ClientConn) error { // or the log would be uploaded again
					_, err := pb.NewKVClient(conn).Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
					return err
				})
				path := s.files(c.pattern)[c.index]
				data, err := os.ReadFile(path)
				assert.OK(t, err)
				s.restart(func() { assert.OK(t, harm(path, data)) })
				s.want("backup_lost")
				assert.OK(t, os.WriteFile(path, data, 0o600))
				s.want("kept")
				assert.OK(t, harm(path, data))
				s.want("backup_lost")
				s.accept()
				s.want("kept")
				assert.Equal(t, s.faults(), 0)
				s.want("kept")
			})
		}
	}
}

type silent struct{}

func (silent) Timeline(*archive.Findings)      {}
func (silent) Snapshot(audit.VerifiedSnapshot) {}
func (silent) Compared(audit.Comparison)       {}
func (silent) Fault(string, error)             {}
func (silent) Status(string)                   {}
func (silent) Note(string)                     {}

// faults runs keelson backup verify.
func (s *site) faults() int {
	r, err := audit.Verify(s.t.Context(), audit.VerifyOptions{Place: s.bucket, SnapshotsOnly: len(s.files("continuous")) == 0, Observer: silent{}})
	assert.OK(s.t, err)
	return r.Faults
}

func TestAcceptedDamageStaysAccepted(t *testing.T) {
	for kind, pattern := range map[string]string{continuous: "continuous/v1/*/*/log-*", "--backup-schedule=@every 8s": "*.db"} {
		bubble.Run(t, kind, func(t *testing.T) {
			s := newSite(t, 1, kind, "--history-retention=0")
			s.want("kept")
			s.write(6, 5500*time.Millisecond)
			files := s.files(pattern)
			rot := func(path string) {
				data, err := os.ReadFile(path)
				assert.OK(t, err)
				data[40]++
				assert.OK(t, os.WriteFile(path, data, 0o600))
			}
			rot(files[1])
			assert.Equal(t, s.faults(), 1)
			restored := func() { // a restored store has no inventory
				if kind == continuous {
					s.Flags = append(slices.Clone(s.Flags), "--restore-if-empty")
					s.restart(func() { assert.OK(t, os.RemoveAll(s.Dir[0])) })
				}
			}
			s.want("backup_lost")
			s.want("backup_lost") // by now there is a new base
			restored()
			s.want("backup_lost")
			before := s.remedies
			s.restart(func() {})
			s.want("backup_lost")
			s.remedies = before // the command that was printed before the restart still works
			s.accept()
			s.restart(func() {})
			s.want("kept")
			assert.Equal(t, s.faults(), 0)
			s.restart(func() {})
			s.want("kept")
			restored()
			s.want("kept")

			rot(files[2])
			assert.Equal(t, s.faults(), 1)
			s.want("backup_lost")
		})
	}
}

func TestDeletedDamageCanBeAccepted(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t, 1, continuous, "--history-retention=0")
		s.want("kept")
		s.write(6, 5500*time.Millisecond)
		file := s.files("continuous/v1/*/*/log-*")[1]
		assert.OK(t, os.Truncate(file, 40))
		assert.Equal(t, s.faults(), 1)
		s.want("backup_lost")
		s.accept()
		s.want("kept")

		assert.OK(t, os.Remove(file))
		assert.Equal(t, s.faults(), 1)
		s.want("backup_lost")
		s.accept()
		s.want("kept")
		assert.Equal(t, s.faults(), 0)
	})
}

// The server does not look at these files by itself, or has no inventory that lists them.
func TestWhatOnlyVerifyFindsCanBeAccepted(t *testing.T) {
	cutLog := func(s *site) (logs []string) {
		logs = s.files("continuous/v1/*/*/log-*")
		s.restart(func() { assert.OK(s.t, os.Truncate(logs[1], 40)) })
		s.want("backup_lost")
		s.write(2, 6*time.Second)
		return logs
	}
	for text, damage := range map[string]func(*site){
		"the claim that began the timeline is missing": func(s *site) {
			assert.OK(s.t, os.Remove(s.files("continuous/v1/*/*/claim*")[0]))
		},
		"is damaged": func(s *site) { // a file behind a gap
			logs := cutLog(s)
			assert.OK(s.t, os.Remove(logs[1]))
			s.want("backup_lost")
			s.accept()
			s.want("kept")
			assert.OK(s.t, os.Truncate(logs[3], 40))
		},
		"objects are missing between": func(s *site) {
			logs := cutLog(s)
			s.Flags = append(slices.Clone(s.Flags), "--restore-if-empty")
			s.restart(func() { assert.OK(s.t, errors.Join(os.RemoveAll(s.Dir[0]), os.Remove(logs[1]))) })
			s.write(2, 6*time.Second)
		},
	} {
		bubble.Run(t, text, func(t *testing.T) {
			s := newSite(t, 1, continuous, "--history-retention=0")
			s.want("kept")
			s.write(6, 5500*time.Millisecond)
			damage(s)
			s.want("kept")
			assert.Equal(t, s.faults(), 1)
			s.want("backup_lost")
			if !strings.Contains(s.remedies, text) {
				t.Errorf("got %s", s.remedies)
			}
			s.accept()
			s.want("kept")
			assert.Equal(t, s.faults(), 0)
		})
	}
}

func TestUpkeepLosesNothing(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t, 3, "--backup-continuous=100ms", "--backup-schedule=@every 3s", "--backup-keep=2", "--backup-keep-for=6s")
		before := s.want("kept")
		first := s.files("*.db")[0]
		for range 3 {
			for range 10 {
				s.write(4, 210*time.Millisecond)
				s.want("kept")
			}
			s.NeverLogged("backup_lost", s.All()...)
			s.Stop(s.inCharge)
			s.Start(s.inCharge)
			s.AwaitCluster(s.All()...)
		}
		if !s.want("kept").Oldest.After(before.Oldest) || slices.Contains(s.files("*.db"), first) {
			t.Error("nothing has expired")
		}
	})
}

func TestFailingDestination(t *testing.T) {
	bothKinds(t, func(t *testing.T, kind string) {
		s := newSite(t, 1, kind)
		defer s.bucket.hangs.Store(false)
		s.want("kept")
		s.bucket.hangs.Store(true)
		s.want("not_known")
		s.bucket.hangs.Store(false)
		s.want("kept")
		s.bucket.readOnly.Store(true)
		s.want("backup_failing")

		s.write(1, 0)
		s.restart(func() { time.Sleep(time.Hour) })
		time.Sleep(20 * time.Second)
		if kind == continuous {
			s.want("backup_failing backup_late")
		} else {
			s.want("backup_failing")
		}
		if b := s.backup; !strings.Contains(b.Failure, "permission denied") || b.LastUnixMs == 0 || time.Since(time.UnixMilli(b.LastUnixMs)) < time.Hour {
			t.Errorf("the state is %v", b)
		}
		s.bucket.readOnly.Store(false)
		s.want("kept")
	})
}

// The leader's backup is in order, but would stop at a failover.
func TestFollowerCouldNotTakeOver(t *testing.T) {
	bothKinds(t, func(t *testing.T, kind string) {
		recipient, _ := agetest.Key(t)
		s := newSite(t, 3, kind, "--backup-recipient="+recipient)
		s.want("kept")
		follower, own := (s.inCharge+1)%3, &bucket{Directory: destination.NewWriteDir(s.dir)}
		restart := func() {
			s.Stop(follower)
			s.Start(follower)
			s.Put(follower, "k")
		}
		s.Flags = append(s.Flags, "--backup-to="+nt.Bucket(t, own))
		restart()
		s.want("kept")
		own.readOnly.Store(true)
		s.want("backup_failing")
		own.readOnly.Store(false)
		s.want("kept")

		s.Flags = slices.DeleteFunc(slices.Clone(s.Flags), func(flag string) bool { return strings.HasPrefix(flag, "--backup-recipient") })
		restart()
		s.want(map[string]string{continuous: "backup_unencrypted", scheduled: "snapshots_unencrypted"}[kind])
	})
}

func TestUselessBackup(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		recipient, key := agetest.Key(t)
		_, otherKey := agetest.Key(t)
		s := newSite(t, 1, continuous, scheduled, "--backup-recipient="+recipient, "--backup-identity-file="+key)
		s.want("kept")
		s.bucket.unreadable.Store(true)
		s.want("backup_failing")
		s.bucket.unreadable.Store(false)
		s.want("kept")
		assert.OK(t, os.Rename(otherKey, key))
		s.want("backup_failing")

		s.restart(func() { s.Flags = []string{continuous, "--backup-to=" + filepath.Join(s.Dir[0], "backup")} })
		s.want("backup_failing")
		s.restart(func() { s.Flags[1] = "--backup-to=" + t.TempDir() })
		s.want("kept")
		s.restart(func() { s.Flags[0] = scheduled })
		s.want("several_stores")
	})
}

func TestLagCoversWritesThatWait(t *testing.T) {
	bothKinds(t, func(t *testing.T, kind string) {
		s := newSite(t, 1, kind)
		s.want("kept")
		time.Sleep(time.Second)
		s.write(1, 2*time.Second)
		if lag := s.want("kept").Lag; lag < 2*time.Second || lag > 5*time.Second {
			t.Errorf("the lag is %v", lag)
		}
	})
}

// The last upload lacks the relaxed writes before it. So the backup is older than that upload.
func TestLagOfRelaxedWritesDuringAnOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t, 1, continuous)
		s.Flags = append(s.Flags, "--peers=", "--advertise-client-urls="+s.Clients[0], "--sync=relaxed", "--sync-relaxed-prefixes=k")
		s.Stop(0)
		assert.OK(t, errors.Join(os.RemoveAll(s.Dir[0]), os.RemoveAll(s.dir)))
		s.Start(0)
		s.write(1, time.Second)
		s.want("kept")
		s.write(1, 10*time.Minute)
		s.bucket.readOnly.Store(true)
		s.write(1, 0)
		first := time.Now()
		s.write(10, 20*time.Second)
		s.want("backup_failing")
		if last := time.UnixMilli(s.backup.LastUnixMs); last.After(first) || first.Sub(last) > time.Minute {
			t.Errorf("the backup is said to reach %v, and lacks the writes since %v", last, first)
		}
	})
}

func TestRegularChecksAskNoBucket(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t, 1, "--backup-continuous=30s", scheduled)
		time.Sleep(20 * time.Second)
		before := s.bucket.listings.Load()
		time.Sleep(80 * time.Second)
		assert.Equal(t, s.bucket.listings.Load(), before)
		page, err := s.Page(t.Context(), 0, "/metrics")
		assert.OK(t, err)
		assert.Equal(t, strings.Contains(page, `keelson_promise{name="restore",state="kept"} 1`), true)
	})
}

func TestSnapshotDatedAhead(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := newSite(t, 1, "--backup-schedule=@every 24h")
		s.want("kept")
		s.restart(func() { time.Sleep(24 * time.Hour) })
		s.want("kept")
		assert.OK(t, os.Remove(s.files("*.db")[0])) // as a lifecycle rule does
		s.want("kept")
		path := s.files("*.db")[0]
		b, _ := destination.ParseSnapshotName(filepath.Base(path))
		b.Time = b.Time.Add(24*time.Hour + 30*time.Minute)
		assert.OK(t, os.Link(path, filepath.Join(s.dir, b.Name())))
		s.restart(func() { time.Sleep(24 * time.Hour) })
		s.want("kept")
		assert.Equal(t, len(s.files("*.db")), 3)
		assert.Equal(t, s.backup.LastUnixMs <= time.Now().UnixMilli(), true)
	})
}

// An upload has failed, but has arrived. The request that discards it may arrive after the next snapshot.
func TestSnapshotDiscardedLate(t *testing.T) {
	for pause, want := range map[time.Duration]string{10 * time.Second: "kept", 5 * time.Minute: "backup_lost"} {
		bubble.Run(t, want, func(t *testing.T) {
			s := newSite(t, 1, scheduled)
			s.want("kept")
			path := s.files("*.db")[0]
			b, _ := destination.ParseSnapshotName(filepath.Base(path))
			b.Time = b.Time.Add(-time.Second)
			failed := filepath.Join(s.dir, b.Name())
			assert.OK(t, os.Link(path, failed))
			time.Sleep(pause)
			s.want("kept")
			assert.OK(t, os.Remove(failed))
			s.want(want)
		})
	}
}

func TestCause(t *testing.T) {
	for text, want := range map[string]string{
		`Put "https://me:secret@s3/b?X-Amz-Signature=1": read tcp 10.0.0.1:5012->10.0.0.2:443: reset`: `Put "https://s3/b": read tcp 10.0.0.2:443: reset`,
		"write /b/continuous/v1/0123456789abcdef/1-0a/log-1-77: full\nopen /\xff.":                    "write /b/continuous/v1/0123456789abcdef/…: full; open /\ufffd",
	} {
		assert.Equal(t, audit.Cause(errors.New(text)), want)
	}
}

// The retention removes a timeline because a later one has replaced it. That is no loss, even if the operator has given up the later one.
func TestExpiryBehindAcceptedTimeline(t *testing.T) {
	for _, fate := range []string{"kept", "deleted"} {
		bubble.Run(t, fate, func(t *testing.T) {
			s := newSite(t, 1, continuous, "--backup-keep-for=10m", "--restore-if-empty")
			for _, lifetime := range []time.Duration{time.Minute, 5 * time.Minute} {
				s.write(1, lifetime)
				s.want("kept")
				s.restart(func() { assert.OK(t, os.RemoveAll(s.Dir[0])) })
			}
			s.want("kept")
			assert.Equal(t, len(s.listed().Timelines), 3)
			second := s.listed().Timelines[1]
			assert.OK(t, second.PutNote(t.Context(), s.bucket, s.listed().NewNote(second, archive.Accepted)))
			for i := 0; i < 32 && len(s.listed().Timelines) == 3; i++ {
				s.write(1, 15*time.Second)
			}
			assert.Equal(t, len(s.listed().Timelines), 2)
			if fate == "deleted" {
				assert.OK(t, os.RemoveAll(filepath.Join(s.dir, filepath.Dir(second.Claims[0].Name()))))
				assert.Equal(t, len(s.listed().Timelines), 1)
			}
			s.want("kept")
			s.NeverLogged("backup_lost", 0)
		})
	}
}

func (s *site) listed() *archive.StoreBackup {
	catalog, err := archive.List(s.t.Context(), s.bucket)
	assert.OK(s.t, err)
	return catalog.Stores[0]
}
