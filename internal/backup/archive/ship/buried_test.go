package ship

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A server starts on an old copy. The writes since the copy outlast their retention and a restart, until an operator accepts their loss.
func TestBuriedWritesStay(t *testing.T) {
	for name, c := range map[string]struct{ lost, unseen func(*server) }{
		"keys":   {lost: func(s *server) { s.churn(20, time.Second) }},
		"a user": {lost: func(s *server) { s.do(&pb.AuthUserAddRequest{Name: "ann"}) }},
		"the copy has passed them before it reaches the place": {
			lost: func(s *server) { s.churn(3, time.Second) }, unseen: func(s *server) { s.churn(30, time.Second) },
		},
		"the copy has scrubbed their position": {
			lost: func(s *server) { s.churn(9, time.Second) },
			unseen: func(s *server) {
				for id := range int64(20) {
					s.do(&pb.LeaseGrantRequest{ID: id + 1, TTL: 60})
					s.do(&pb.LeaseRevokeRequest{ID: id + 1})
				}
				s.pressed.Store(true)
				for range 3 {
					s.churn(1, time.Minute)
					s.compact()
				}
				if scrubbed := s.log.Bounds().Scrubbed; scrubbed < 20 {
					s.t.Fatalf("the log is scrubbed up to %d", scrubbed)
				}
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			inBothWorlds(t, func(t *testing.T, w *world) {
				w.opts.KeepFor, w.opts.Interval = time.Hour, 10*time.Second
				s := w.start(true)
				s.churn(3, time.Minute)
				old := w.clone()
				c.lost(s)
				s.stop()
				w.place.away.Store(c.unseen != nil)
				if s = old.start(true); c.unseen != nil {
					c.unseen(s)
					w.place.away.Store(false)
					synctest.Sleep(2 * time.Minute)
				}
				s.reports(condition.BuriedWrites)
				s.churn(10, 30*time.Minute)
				s.stop()
				s = old.start(true)
				s.churn(10, 30*time.Minute)
				w.has(archive.Moment{Timeline: "1"}, w.rev)
				w.has(archive.Moment{Timeline: "1", Revision: 2}, 2)
				s.reports(condition.BuriedWrites)
				w.accept()
				synctest.Sleep(5 * time.Minute)
				s.reports()
				w.reasons(archive.Diverged)
			})
		})
	}
}

// A gap in the new history says nothing about the writes that were buried before.
func TestGapDoesNotSettleBuriedWrites(t *testing.T) {
	inBothWorlds(t, func(t *testing.T, w *world) {
		s := w.start(true)
		old := w.clone()
		s.churn(3, time.Second)
		s.stop()
		s = old.start(true)
		w.place.away.Store(true)
		old.pressed.Store(true)
		for range 3 {
			s.churn(10, 10*time.Second)
			s.compact()
		}
		w.place.away.Store(false)
		synctest.Sleep(time.Minute)
		w.reasons(archive.First, archive.Diverged, archive.Gap)
		if buried := w.buried(); len(buried) != 1 || buried[0].ID.Number != 1 {
			t.Errorf("buried: %s", archive.Describe(buried))
		}
	})
}

// A restore accepts the loss of what the backup had when it was read, and of nothing later.
func TestWritesAfterARestoreAreBuried(t *testing.T) {
	for _, when := range []string{"never", "before the new server starts", "after the new server has started"} {
		t.Run(when, func(t *testing.T) {
			inBothWorlds(t, func(t *testing.T, w *world) {
				old := w.start(true)
				old.churn(3, time.Second)
				restored := w.restored("")
				if when == "before the new server starts" {
					old.churn(1, time.Second)
				}
				if when != "after the new server has started" {
					old.stop()
				}
				s := restored.start(true)
				if s.churn(2, 0); when == "after the new server has started" {
					old.churn(1, 0)
					old.stop()
				}
				synctest.Sleep(time.Minute)
				if when == "never" {
					s.reports()
				} else {
					s.reports(condition.BuriedWrites)
				}
			})
		})
	}
}

// A restored copy runs on the place of production, with a shorter retention.
func TestCopyRemovesNothingOfProduction(t *testing.T) {
	slow.Test(t)
	for _, production := range []string{"runs", "is stopped", "keeps everything", "is of an older version"} {
		t.Run(production, func(t *testing.T) {
			inBothWorlds(t, func(t *testing.T, w *world) {
				if w.opts.KeepFor, w.opts.Interval = 7*24*time.Hour, 10*time.Second; production == "keeps everything" {
					w.opts.KeepFor = 0
				}
				s := w.start(true)
				s.churn(8, 7*time.Hour)
				if production != "runs" {
					s.stop()
				}
				if production == "is of an older version" {
					w.place.edit(func(all map[string][]byte) {
						maps.DeleteFunc(all, func(name string, _ []byte) bool { return strings.Contains(name, "/note-") })
					})
				}
				drill := w.restored("")
				drill.opts.KeepFor = time.Minute
				d := drill.start(true)
				d.churn(10, 10*time.Minute)
				d.stop()
				for rev := int64(1); rev <= w.rev; rev++ {
					w.has(archive.Moment{Revision: rev}, rev)
				}
				if production != "runs" {
					s = w.start(true)
				}
				s.churn(2, 20*time.Minute)
				w.has(archive.Moment{}, w.rev)
				s.reports(condition.BuriedWrites) // only an operator knows which of the two was the drill
				w.accept()
				synctest.Sleep(5 * time.Minute)
				s.reports()
			})
		})
	}
}

// A drill that has written nothing leaves nothing to decide.
func TestIdleDrillEndsByItself(t *testing.T) {
	inBothWorlds(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.churn(3, time.Second)
		drill := w.restored("").start(true)
		synctest.Sleep(time.Minute)
		s.reports(condition.BackupRival)
		drill.stop()
		synctest.Sleep(5 * time.Minute)
		if s.reports(); w.buried() != nil {
			t.Error("a restore would ask")
		}
	})
}

// The history before a restore expires, by the retention that its own server had.
func TestReplacedTimelineExpires(t *testing.T) {
	inBothWorlds(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = 4*time.Hour, 10*time.Second
		s := w.start(true)
		s.churn(3, time.Minute)
		s.stop()
		restored := w.restored("")
		restored.opts.KeepFor = time.Hour
		s = restored.start(true)
		s.churn(18, 10*time.Minute)
		w.reasons(archive.First, archive.Restored)
		s.churn(18, 10*time.Minute)
		w.reasons(archive.Restored)
		s.reports()
	})
}

// Two servers of one store begin a timeline at once. The abandoned one has nothing that the other lacks.
func TestTwinTimelinesBuryNothing(t *testing.T) {
	inBothWorlds(t, func(t *testing.T, w *world) {
		w.place.putTime = time.Second
		a, b := w.start(true), w.start(true)
		a.churn(60, time.Second)
		w.reasons(archive.First, archive.First)
		synctest.Sleep(5 * time.Minute)
		a.reports()
		b.reports()
		if buried := w.buried(); buried != nil {
			t.Errorf("buried: %s", archive.Describe(buried))
		}
	})
}

// Two clones go on from the same end of one timeline. Both histories can be restored, and nothing takes one for the newest.
func TestClonesInOneTimeline(t *testing.T) {
	for _, c := range []struct {
		a, b  int
		stops string
	}{{8, 2, "b"}, {2, 8, "b"}, {3, 3, "b"}, {8, 2, "both"}, {3, 3, "both"}, {8, 2, "none"}} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			inBothWorlds(t, func(t *testing.T, w *world) {
				w.opts.KeepFor, w.opts.Interval = time.Hour, 10*time.Second
				a := w.start(true)
				a.churn(2, time.Minute+time.Second)
				b := w.clone().start(true)
				for i := range c.a {
					a.put(fmt.Sprint("a", i), "v")
				}
				for i := range c.b {
					b.put(fmt.Sprint("b", i), "v")
				}
				if synctest.Sleep(w.opts.Interval); c.stops != "none" {
					b.stop()
				}
				if c.stops == "both" {
					a.stop()
				} else {
					a.churn(20, 10*time.Minute)
					if !a.Shipper.opts.Conditions.Holds(condition.BuriedWrites) {
						t.Error("the first clone reports no buried writes")
					}
				}
				store := w.place.store(t)
				if _, err := store.Newest(t.Context(), nil); !errors.As(err, new(*archive.BuriedError)) && !errors.Is(err, archive.ErrContested) {
					t.Fatalf("the newest moment: %v", err)
				}
				for _, s := range []*server{a, b} {
					s.inSomeTimeline(store)
				}
			})
		})
	}
}

// inSomeTimeline checks that one of the timelines ends with the server's state.
func (s *server) inSomeTimeline(store *archive.StoreBackup) {
	s.t.Helper()
	for _, line := range store.Timelines {
		if line.End() == s.data.Index().End {
			s.has(archive.Moment{Timeline: line.ID.String()}, s.rev)
			return
		}
	}
	s.t.Errorf("no timeline has revision %d: %s", s.rev, archive.Describe(store.Timelines))
}

func TestEncryptionEndsOnlyOnRequest(t *testing.T) {
	for name, next := range map[string]func(*world) *world{
		"a restart": func(w *world) *world { return w },
		"another history": func(w *world) *world {
			old := w.clone()
			s := w.start(true)
			s.churn(1, time.Minute)
			s.stop()
			return old
		},
		"a new store in the place": func(w *world) *world {
			other := newWorld(w.t)
			other.place, other.opts = w.place, w.opts
			return other
		},
	} {
		t.Run(name, func(t *testing.T) {
			inBothWorlds(t, func(t *testing.T, w *world) {
				w.opts.Recipients = []age.Recipient{got(age.GenerateHybridIdentity()).Recipient()}
				s := w.start(true)
				s.churn(3, time.Second)
				s.stop()
				w = next(w)
				w.opts.Recipients = nil
				before := w.place.uploads()
				s, follower := w.start(true), w.start(false)
				s.churn(3, time.Minute)
				s.reports(condition.BackupUnencrypted)
				follower.stop()
				if s.stop(); w.place.uploads() != before {
					t.Fatalf("%d uploads without a recipient", w.place.uploads()-before)
				}
				for _, w.opts.Unencrypted = range []bool{true, false} { // the operator says it once
					s = w.start(true)
					s.churn(3, time.Minute)
					if s.Shipper.opts.Conditions.Holds(condition.BackupUnencrypted) {
						t.Error("the condition lasts")
					}
					s.stop()
					store := got(archive.List(t.Context(), w.place)).Store(archive.StoreID(s.data.Index().Identity().Store))
					w.shows(got(store.Open(t.Context(), archive.OpenOptions{})), w.rev)
				}
			})
		})
	}
}

// A recovery raises the revision far above the backup's. That is no proof that the store has the backup's writes.
func TestRaisedRevisionHidesNoBuriedWrites(t *testing.T) {
	inBothWorlds(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.churn(3, time.Second)
		old := w.clone()
		s.churn(3, time.Second)
		s.stop()
		w.place.away.Store(true)
		s = old.start(true)
		s.do(&mvcc.Bump{By: lineage.RestoreDistance})
		s.pressed.Store(true)
		for range 3 {
			s.churn(10, 10*time.Second)
			s.compact()
		}
		w.place.away.Store(false)
		synctest.Sleep(2 * time.Minute)
		w.reasons(archive.First, map[bool]archive.Reason{false: archive.Diverged, true: archive.Gap}[w.earlier])
		s.reports(condition.BuriedWrites)
	})
}

// Two clones fork the first timeline, and each goes on in its own. An operator accepts the loss of one clone's timeline. The first
// timeline has some of the same writes, and its server kept everything. The condition names it at once, and then never again.
func TestAcceptedLossOutlastsItsTimeline(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = 0, 10*time.Second
		s := w.start(true)
		s.churn(3, time.Minute)
		clone := w.clone().start(true)
		synctest.Sleep(time.Minute)
		s.churn(1, 0)
		clone.churn(3, 0)
		for range 10 {
			s.churn(1, 0)
			clone.churn(2, time.Minute)
		}
		clone.stop()
		s.stop()
		w.opts.KeepFor = time.Hour
		s = w.start(true)
		s.churn(20, time.Minute)
		w.reasons(archive.Forked, archive.First, archive.Diverged, archive.Diverged)
		s.reports(condition.BuriedWrites)
		w.accept()
		s.churn(10, time.Minute)
		s.reports(condition.BuriedWrites)
		w.accept()
		s.churn(10, 30*time.Minute)
		s.reports()
		if buried := w.buried(); len(buried) > 0 {
			t.Errorf("a restore finds buried writes in %s", archive.Describe(buried))
		}
	})
}

// An operator accepts the loss of a drill. Later the store goes back in time. Nobody has given up the writes that it loses then.
func TestAcceptedDrillHidesNoLaterLoss(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.KeepFor, w.opts.Interval = 24*time.Hour, 10*time.Second
		s := w.start(true)
		s.churn(3, time.Minute)
		old := w.clone()
		s.churn(10, time.Minute)
		drill := w.restored("").start(true)
		drill.churn(2, time.Minute)
		drill.stop()
		synctest.Sleep(30 * time.Minute)
		s.reports(condition.BuriedWrites)
		w.accept()
		synctest.Sleep(10 * time.Minute)
		s.reports()
		s.stop()
		s = old.start(true)
		s.churn(2, 5*time.Minute)
		s.reports(condition.BuriedWrites)
	})
}
