package ship

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/testing/sweep"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func inWorld(t *testing.T, test func(*testing.T, *world)) {
	simtime.Test(t, func(t *testing.T) { test(t, newWorld(t)) })
}

// Servers take turns, restart and scrub, while the bucket fails in every way. One timeline must have every revision.
func TestEveryRevisionSurvives(t *testing.T) {
	seed := testseed.For(t)
	for round := range sweep.Count(uint64(4)) {
		inWorld(t, func(t *testing.T, w *world) {
			r := rand.New(rand.NewPCG(seed, round))
			servers := []*server{w.start(true), w.start(false)}
			for step := range int64(900) {
				s := servers[r.IntN(2)]
				switch n := r.IntN(100); {
				case n < 50:
					s.put(fmt.Sprint(r.IntN(20)), strings.Repeat(fmt.Sprint(step), r.IntN(100)))
				case n < 58:
					s.delete(fmt.Sprint(r.IntN(20)))
				case n < 62:
					s.do(&pb.LeaseGrantRequest{ID: step + 1, TTL: 60})
					s.do(&pb.LeaseRevokeRequest{ID: step + 1})
				case n < 66:
					got(s.data.Linearizable(t.Context()))
					s.compact()
				case n < 69: // both are in charge, or one
					s.inCharge.Store(true)
				case n < 72:
					servers[0].inCharge.Store(s == servers[0])
					servers[1].inCharge.Store(s == servers[1])
				case n < 73:
					s.stop()
					servers[slices.Index(servers, s)] = w.start(s.inCharge.Load())
				case n < 78:
					w.place.away.Store(r.IntN(5) == 0)
					w.place.hangs.Store(r.IntN(5) == 0)
					w.place.deaf.Store(r.IntN(5) == 0)
				default:
					synctest.Sleep(time.Duration(r.IntN(4000)) * time.Millisecond)
					if !w.place.away.Load() && !w.place.hangs.Load() {
						v := got(w.open(archive.Moment{}))
						w.shows(v, v.At.Revision)
					}
				}
			}
			w.place.away.Store(false)
			w.place.hangs.Store(false)
			w.place.deaf.Store(false)
			synctest.Sleep(time.Minute)
			w.reasons(archive.First)
			w.hasAll(1)
			servers[0].reports()
			servers[1].reports()
			if buried := w.buried(); buried != nil {
				t.Errorf("uploads of the same history count as buried writes: %s", archive.Describe(buried))
			}
			if gaps := servers[0].current().gaps + servers[1].current().gaps; gaps != 0 {
				t.Errorf("the servers count %d gaps", gaps)
			}
			head := w.place.store(t).Timelines[0].Head()
			merged := slices.ContainsFunc(head.Logs, func(o *archive.Object) bool { return o.Number == mergeLevels })
			if len(head.Bases) < 2 || !merged || w.log.Bounds().Scrubbed == 0 {
				t.Errorf("the test did too little: %d bases, merged %v, scrubbed up to %d", len(head.Bases), merged, w.log.Bounds().Scrubbed)
			}
		})
	}
}

func TestChangeIsUploadedWithinTheInterval(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		for range 5 {
			synctest.Sleep(300 * time.Millisecond)
			s.churn(1, w.opts.Interval)
			w.has(archive.Moment{}, w.rev)
		}
	})
}

func TestBookkeepingIsNotUploaded(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.do(&pb.LeaseGrantRequest{ID: 7, TTL: 3600})
		synctest.Sleep(time.Minute)
		if ix := got(got(w.open(archive.Moment{})).Index(t.Context())); ix.Lease(7) == nil {
			t.Fatal("the backup lacks the lease")
		}
		before := w.place.uploads()
		for i := range int64(100) {
			s.do(&mvcc.Checkpoint{Leases: []mvcc.Remaining{{ID: 7, Remaining: 3000 - i}}})
			synctest.Sleep(10 * time.Second)
		}
		st := s.current()
		if n := w.place.uploads() - before; n != 0 || s.unsafe(&st) != 0 {
			t.Errorf("%d uploads, and %v not safe", n, s.unsafe(&st))
		}
	})
}

func TestStop(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.Interval = time.Hour
		s := w.start(true)
		s.churn(3, 0)
		s.inCharge.Store(false) // a stopping leader resigns first
		s.stop()
		w.hasAll(1)

		s = w.start(true)
		s.churn(3, 0)
		w.place.hangs.Store(true)
		began := time.Now()
		if s.stop(); time.Since(began) != StopTime {
			t.Errorf("the stop took %v", time.Since(began))
		}
	})
}

func TestShortLeadershipEndsWithAFirstBase(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		follower, s := w.start(false), w.start(false)
		s.do(&mvcc.Identity{Store: 1}) // as after a restore
		s.Led()
		s.churn(3, time.Second)
		if follower.stop(); w.place.uploads() != 0 {
			t.Error("a follower has begun a timeline")
		}
		s.stop()
		w.hasAll(w.rev)
	})
}

func TestFullStore(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		w.pressed.Store(true)
		for range 50 {
			s.churn(4, 100*time.Millisecond)
			s.compact()
			s.compact()
		}
		synctest.Sleep(time.Minute)
		w.reasons(archive.First) // a backup that keeps up is not overruled

		last := w.rev
		w.place.away.Store(true)
		for range 10 {
			s.churn(10, 10*time.Second)
			s.compact()
		}
		if st := s.current(); st.gaps != 1 || s.unsafe(&st) < 1000*time.Second {
			t.Errorf("%d gaps, and %v not safe", st.gaps, s.unsafe(&st))
		}
		w.place.away.Store(false)
		synctest.Sleep(time.Minute)
		w.reasons(archive.First, archive.Gap)
		s.reports()
		w.hasAll(w.rev)
		w.has(archive.Moment{Revision: last}, last)
		_, err := w.open(archive.Moment{Revision: last + 1})
		if e, ok := errors.AsType[*archive.NotWholeError](err); !ok || len(e.Nearest) != 2 || e.Nearest[0].Revision != last || e.Nearest[1].Revision != w.rev {
			t.Errorf("a revision in the gap: %v", err)
		}
	})
}

func TestLongIntervalDoesNotFillTheStore(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.Interval = time.Hour
		s := w.start(true)
		w.pressed.Store(true)
		for range 10 {
			s.churn(10, 6*time.Second)
			s.compact()
		}
		if w.log.Bounds().Scrubbed == 0 {
			t.Error("a full store has kept ten minutes of its log")
		}
	})
}

func TestLogThatWentBack(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.churn(5, time.Second)
		standby := w.clone()
		s.churn(5, time.Second)
		s.stop()
		s = standby.start(true)
		s.put("other", "history")
		synctest.Sleep(time.Minute)
		w.reasons(archive.First, archive.Diverged)
		standby.hasAll(standby.rev - 1)
		w.has(archive.Moment{Timeline: "1"}, w.rev)
		if s.current().rival {
			t.Error("a stopped server counts as a rival")
		}
	})
}

func TestRivals(t *testing.T) {
	for _, bothWrite := range []bool{true, false} {
		inWorld(t, func(t *testing.T, w *world) {
			a := w.start(true)
			a.churn(5, time.Second)
			b := w.clone().start(true)
			for i := range 60 {
				if b.put("b", fmt.Sprint(i)); bothWrite {
					a.put("a", fmt.Sprint(i))
				}
				synctest.Sleep(time.Second)
			}
			synctest.Sleep(10 * time.Minute)
			if !a.current().rival || !b.current().rival {
				t.Fatalf("the servers report a rival: %v and %v", a.current().rival, b.current().rival)
			}
			if _, err := w.open(archive.Moment{}); !errors.Is(err, archive.ErrContested) {
				t.Errorf("the newest moment: %v", err)
			}
			for _, s := range []*server{a, b} {
				s.has(archive.Moment{Timeline: s.current().cursor.timeline.String()}, s.rev)
			}
			b.stop()
			synctest.Sleep(10 * time.Minute)
			a.has(archive.Moment{}, a.rev)
			if n := len(w.place.store(t).Timelines[0].Claims); a.current().rival || n > 3 {
				t.Errorf("alone again, the server reports a rival: %v, and keeps %d claims", a.current().rival, n)
			}
		})
	}
}

func TestOtherStoreIsLeftAlone(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.churn(3, time.Second)
		s.stop()
		old := w.place.store(t)
		other := newWorld(t)
		other.opts.Place, other.opts.KeepFor = w.place, time.Minute
		other.start(true).churn(20, time.Minute)
		c := got(archive.List(t.Context(), w.place))
		if _, err := c.Choose(""); !errors.Is(err, archive.ErrSeveralStores) {
			t.Errorf("choose: %v", err)
		}
		w.shows(got(got(c.Choose(old.ID.String())).Open(t.Context(), archive.OpenOptions{})), w.rev)
	})
}

func TestExpiry(t *testing.T) {
	for _, lock := range []time.Duration{0, 3 * time.Hour} {
		inWorld(t, func(t *testing.T, w *world) {
			w.opts.KeepFor, w.opts.Interval, w.place.lockFor = time.Hour, 10*time.Second, lock
			s := w.start(true)
			var revs []int64 // one for each minute
			for minute := range 600 {
				s.churn(1, time.Minute)
				if revs = append(revs, w.rev); minute >= 60 && minute%10 == 0 {
					w.has(archive.Moment{Time: time.Now().Add(-time.Hour)}, revs[minute-59])
				}
			}
			timeline := w.place.store(t).Timelines[0]
			if age := time.Since(timeline.Spans[0].First.Time); len(timeline.Spans) != 1 || age > max(lock, time.Hour)+40*time.Minute || age < lock-time.Hour {
				t.Errorf("lock %v: %d spans, and the oldest moment is %v old", lock, len(timeline.Spans), age)
			}
			if lock == 0 && timeline.Objects > 30 {
				t.Errorf("%d objects are left", timeline.Objects)
			}
			w.hasAll(timeline.Spans[0].First.Revision)
			synctest.Sleep(48 * time.Hour)
			w.hasAll(w.rev) // the newest state never expires
		})
	}
}

func TestOldTimelineExpires(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor = time.Hour
		s := w.start(true)
		standby := w.clone()
		s.churn(3, time.Second)
		s.stop()
		synctest.Sleep(2 * time.Hour)
		standby.start(true).churn(5, 10*time.Minute)
		w.accept()
		w.has(archive.Moment{Timeline: "1"}, w.rev) // it was the newest less than an hour ago
		synctest.Sleep(3 * time.Hour)
		w.reasons(archive.Diverged)
	})
}

func TestClockAheadRemovesNothing(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor = time.Hour
		s := w.start(true)
		s.churn(40, time.Minute)
		s.stop()
		synctest.Sleep(365 * 24 * time.Hour) // for the server, this is the same as a clock that is a year ahead at its start
		w.start(true).churn(5, time.Minute)
		w.hasAll(1)
	})
}

func TestClockThatJumpsLaterRemovesNothing(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = time.Hour, 10*time.Second
		s := w.start(true)
		s.churn(30, 10*time.Minute)
		wanted := w.rev - 4
		w.skew.Store(int64(365 * 24 * time.Hour))
		synctest.Sleep(10 * time.Minute)
		w.hasAll(wanted)
	})
}

func TestWrongTimesDoNotStopExpiry(t *testing.T) {
	const year = 365 * 24 * time.Hour
	for name, disturb := range map[string]func(*server) *server{
		"one batch from the future": func(s *server) *server {
			s.skew.Store(int64(year))
			s.churn(1, time.Minute)
			s.skew.Store(0)
			return s
		},
		"a long stop": func(s *server) *server {
			s.stop()
			synctest.Sleep(year)
			return s.start(true)
		},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.opts.KeepFor, w.opts.Interval = time.Hour, 10*time.Second
				s := w.start(true)
				s.churn(3, time.Minute)
				disturb(s).churn(30, 10*time.Minute)
				if first := w.place.store(t).Timelines[0].Spans[0].First; time.Since(first.Time) > 2*time.Hour {
					t.Errorf("the oldest moment is %v old", time.Since(first.Time))
				}
				w.hasAll(w.rev - 6)
			})
		})
	}
}

// The error of a full place tells the operator to shorten --backup-keep-for.
func TestExpiryFreesAFullPlace(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval, w.place.room = 10*24*time.Hour, 5*time.Minute, 12
		s := w.start(true)
		s.churn(12, 13*time.Hour)
		if s.stop(); s.current().failures == 0 {
			t.Fatal("the place is not full")
		}
		w.opts.KeepFor, w.place.listTime = time.Hour, time.Millisecond
		w.start(true)
		synctest.Sleep(2*w.opts.KeepFor + 3*w.opts.Interval) // the pauses might be jumps of the clock, so removal may wait that long
		w.hasAll(w.rev)
	})
}

// A data directory was not mounted, so the server restored its backup and ran on that. After a reboot it has its old data again.
func TestOldDataDoNotDisplaceANewerTimelineSilently(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = time.Hour, 10*time.Second
		s := w.start(true)
		newer := w.clone()
		s.churn(3, time.Minute)
		s.stop()
		s = newer.start(true)
		s.churn(5, time.Minute)
		s.stop()
		synctest.Sleep(2 * time.Hour)

		s = w.start(true)
		s.churn(3, time.Minute)
		if _, err := w.open(archive.Moment{}); !s.current().rival || !errors.Is(err, archive.ErrContested) {
			t.Errorf("the server reports a rival: %v; the newest moment: %v", s.current().rival, err)
		}
		s.stop()
		w.start(true).churn(3, 10*time.Minute)
		w.hasAll(w.rev)
		newer.has(archive.Moment{Timeline: "2"}, newer.rev) // it was the newest less than an hour ago
	})
}

func TestDamageBeforeTheUploadMakesAGap(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.put("sound", "value")
		sound := w.rev
		s.put("key", "damaged")
		w.log.Damage(s.data.Index().Get("key", w.rev).Position, memory.BadValue)
		s.put("key", "replaced")
		synctest.Sleep(time.Minute)
		w.hasAll(w.rev)
		w.has(archive.Moment{Revision: sound}, sound)
		w.reasons(archive.First, archive.Gap)
	})
}

func TestRenewalOfAShortenedLeaseIsUploaded(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.do(&pb.LeaseGrantRequest{ID: 7, TTL: 3600})
		s.do(&mvcc.Checkpoint{Leases: []mvcc.Remaining{{ID: 7, Remaining: 5}}})
		synctest.Sleep(time.Second)
		s.do(&mvcc.Renew{ID: 7})
		synctest.Sleep(time.Second)
		if l := got(got(w.open(archive.Moment{})).Index(t.Context())).Lease(7); l.Remaining != 0 {
			t.Errorf("a restore would give the renewed lease %d s", l.Remaining)
		}
		before := w.place.uploads()
		s.do(&mvcc.Renew{ID: 7})
		if synctest.Sleep(time.Minute); w.place.uploads() != before {
			t.Error("a renewal was uploaded, although the backup has the whole TTL")
		}
	})
}

func TestTimeWithJumpingClock(t *testing.T) {
	const year = 365 * 24 * time.Hour
	for _, c := range []struct {
		name      string
		jump      time.Duration
		stays     bool
		ambiguous bool
	}{
		{"ahead", year, false, false}, {"back", -year, false, false}, {"set back", -time.Minute, true, true},
		{"set back a little", -3 * time.Second, true, true}, {"skew", -1500 * time.Millisecond, true, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				s := w.start(true)
				s.churn(98, time.Second)
				before, revBefore := time.Now().Add(-time.Millisecond), w.rev
				s.churn(2, time.Second)
				w.skew.Store(int64(c.jump))
				if s.churn(5, time.Second); !c.stays {
					w.skew.Store(0)
				}
				s.churn(100, time.Second)
				after, revAfter := time.Now().Add(time.Duration(w.skew.Load())-time.Millisecond), w.rev
				s.churn(5, time.Second)
				w.has(archive.Moment{}, w.rev)
				w.has(archive.Moment{Time: after}, revAfter)
				if !c.ambiguous {
					w.has(archive.Moment{Time: before}, revBefore)
				} else if _, err := w.open(archive.Moment{Time: before}); err == nil || !strings.Contains(err.Error(), "clock was set back") {
					t.Errorf("a time that the clock showed twice: %v", err)
				}
			})
		})
	}
}

func TestLostObjectsAreReplaced(t *testing.T) {
	for _, kind := range []string{"/log-", "/base-", "/"} {
		for _, scrubbed := range []bool{false, true} {
			inWorld(t, func(t *testing.T, w *world) {
				s := w.start(true)
				if s.churn(10, time.Second); scrubbed {
					s.compact()
				}
				w.place.edit(func(objects map[string][]byte) {
					for name := range objects {
						if strings.Contains(name, kind) {
							delete(objects, name)
						}
					}
				})
				synctest.Sleep(time.Minute)
				if w.hasAll(w.rev); s.current().failures == 0 {
					t.Errorf("the loss of %s was not reported", kind)
				}
			})
		}
	}
}

func TestAlteredObjectLeadsToABase(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.put("old", "value")
		synctest.Sleep(time.Second)
		name := w.place.store(t).Timelines[0].Logs[0].Name()
		w.place.edit(func(objects map[string][]byte) { objects[name][len(objects[name])-1] ^= 1 })
		s.churn(40, time.Second)
		w.hasAll(w.rev)
	})
}

func TestDamagedValueIsNotUploaded(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.put("old", "value")
		synctest.Sleep(time.Second)
		w.log.Damage(s.data.Index().Get("old", w.rev).Position, memory.BadValue)
		s.churn(400, time.Second)
		if w.hasAll(w.rev); s.current().failures == 0 || len(w.place.store(t).Timelines[0].Bases) != 1 {
			t.Errorf("%d failures, and %d bases", s.current().failures, len(w.place.store(t).Timelines[0].Bases))
		}
	})
}

func TestNewKeyOpensTheNewestMomentAlone(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		for range 3 {
			s := w.start(true)
			s.churn(3, time.Second)
			s.stop()
			synctest.Sleep(2 * maxBaseAge)
			key := got(age.GenerateHybridIdentity())
			w.opts.Recipients = []age.Recipient{key.Recipient()}
			s = w.start(true)
			synctest.Sleep(time.Minute)
			s.stop()
			if _, err := w.open(archive.Moment{}); !errors.Is(err, archive.ErrNoIdentity) {
				t.Fatalf("without a key: %v", err)
			}
			w.shows(got(w.place.store(t).Open(t.Context(), archive.OpenOptions{Identities: []age.Identity{key}})), w.rev)
		}
		if n := len(w.place.store(t).Timelines[0].Bases); n != 4 {
			t.Errorf("%d bases, want one for each key and a plain one", n)
		}
	})
}

func TestViewFollowsMerges(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.churn(3, time.Second)
		v, rev, first := got(w.open(archive.Moment{})), w.rev, w.place.store(t).Timelines[0].Logs[0].Name()
		s.churn(100, time.Second)
		w.place.edit(func(objects map[string][]byte) {
			if objects[first] != nil {
				t.Fatal("the source of a merged object was not removed")
			}
		})
		w.shows(v, rev)
	})
}

func TestBackupHasNoTokenKeyAndNoMembers(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		key := []byte("the key that signs the tokens...")
		s.do(&mvcc.Founding{Member: &mvcc.Member{ClusterID: 1, Member: &pb.Member{ID: 1}}})
		s.do(&pb.AuthRoleAddRequest{Name: "root"})
		s.do(&pb.AuthUserAddRequest{Name: "root"})
		s.do(&pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		s.do(&mvcc.EnableAuth{TokenKey: key})
		synctest.Sleep(time.Second)
		v := got(w.open(archive.Moment{}))
		if ix := got(v.Index(t.Context())); !ix.AuthEnabled() || ix.User("root") == nil || ix.Member() != nil {
			t.Errorf("authentication %v, user %v, member %v", ix.AuthEnabled(), ix.User("root"), ix.Member())
		}
		must(v.Scan(t.Context(), drivers.ScanOptions{}, func(entries []drivers.Entry) error {
			if slices.ContainsFunc(entries, func(e drivers.Entry) bool { return bytes.Contains(e.Meta, key) }) {
				t.Error("the backup has the token key")
			}
			return nil
		}))
	})
}
