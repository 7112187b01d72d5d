package ship

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// expiring attaches a key to a new lease. The function makes the lease expire on any copy of the store.
func (s *server) expiring(id int64) (expire func(*server)) {
	s.do(&pb.LeaseGrantRequest{ID: id, TTL: 60})
	rev := s.do(&pb.PutRequest{Key: []byte("leased"), Lease: id}).(*pb.PutResponse).Header.Revision
	s.note(rev, func(m map[string]string) { m["leased"] = "" })
	return func(s *server) {
		s.do(&mvcc.Expire{ID: id, Entry: s.data.Index().Lease(id).Entry()})
		s.note(s.rev+1, func(m map[string]string) { delete(m, "leased") })
	}
}

func (s *server) says(text string) {
	s.t.Helper()
	if all := s.Shipper.opts.Conditions.All(); len(all) != 1 || !strings.Contains(all[0].Text, text) {
		s.t.Fatalf("the server reports %v, want %q", all, text)
	}
}

func TestOldCopyIsNoGap(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.Recipients = []age.Recipient{got(age.GenerateHybridIdentity()).Recipient()}
		s := w.start(true)
		s.churn(3, time.Second)
		old := w.clone()
		s.churn(3, time.Second)
		s.stop()
		w.place.away.Store(true)
		old.pressed.Store(true)
		s = old.start(true)
		for range 3 { // it passes the backup's revision, and scrubs its position
			s.churn(20, 10*time.Second)
			s.compact()
		}
		w.place.away.Store(false)
		synctest.Sleep(time.Minute)
		w.reasons(archive.First, archive.Diverged)
		s.says("has revisions 5 to 7, which this store lacks")
	})
}

// Without its note, a restore cannot tell that the timeline has the writes of a snapshot, and refuses.
func TestDeletedNoteIsWrittenAgain(t *testing.T) {
	for _, when := range []string{"while all is well", "while uploads fail", "while the server is stopped"} {
		t.Run(when, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				s := w.start(true)
				s.churn(3, time.Second)
				synctest.Sleep(time.Minute)
				before := got(s.ListNow(t.Context())).Own
				remove := func(objects map[string][]byte) { delete(objects, before.LineageNote().Name()) }
				switch when {
				case "while uploads fail":
					w.place.edit(func(objects map[string][]byte) { remove(objects); w.place.room = 1 })
					synctest.Sleep(time.Minute)
					w.place.edit(func(map[string][]byte) { w.place.room = 0 })
				case "while the server is stopped":
					s.stop()
					w.place.edit(remove)
					s = w.start(true)
				default:
					w.place.edit(remove)
				}
				synctest.Sleep(time.Hour)
				if after := got(s.ListNow(t.Context())).Own; after.Lineage.Point() != before.Lineage.Point() {
					t.Errorf("the timeline has the lineage %v, want %v", after.Lineage.Point(), before.Lineage.Point())
				}
			})
		})
	}
}

func TestForkWithoutWritesIsNoLoss(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		expire := s.expiring(1)
		synctest.Sleep(time.Minute)
		old := w.clone()
		expire(s)
		s.do(&pb.LeaseGrantRequest{ID: 2, TTL: 60})
		synctest.Sleep(time.Minute)
		s.do(&pb.CompactionRequest{Revision: s.rev})
		s.stop()
		s = old.start(true)
		s.churn(1, time.Minute)
		w.reasons(archive.First, archive.Diverged)
		s.reports()
		old.has(archive.Moment{}, old.rev)
	})
}

func TestClonedMemoryIsNoticed(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		s.churn(3, time.Second)
		clone, ix := w.clone(), s.data.Index()
		s.churn(1, time.Second)
		s.stop()
		// The clone goes on in the same generation, and gets further.
		put := &pb.PutRequest{Key: []byte("clone")}
		b, _ := mvcc.Evaluate(ix, mvcc.Env{NewGeneration: lineage.NewID}, []any{put, put, put})
		batch := &drivers.Batch{ID: drivers.BatchID{1}, Time: time.Now(), Entries: b.Entries()}
		b.Stamp(&batch.ID)
		got(clone.log.AppendForeign(batch))
		s = clone.start(true)
		synctest.Sleep(time.Minute)
		s.says("may have writes that this store lacks")
		if buried := w.buried(); len(buried) != 1 {
			t.Errorf("a restore sees these buried timelines: %s", archive.Describe(buried))
		}
	})
}

func TestTimelineKnowsItsLineage(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.start(true)
		check := func(step string) {
			t.Helper()
			synctest.Sleep(2 * time.Second)
			want := s.data.Index().Lineage()
			if got := w.place.store(t).Timelines[0].Lineage; got.Point() != want.Point() {
				t.Fatalf("after %s the timeline is at %v, want %v", step, got.Point(), want.Point())
			}
			if got := got(got(w.open(archive.Moment{})).Index(t.Context())).LoggedLineage(); got.Point() != want.Point() {
				t.Fatalf("after %s a restore is at %v, want %v", step, got.Point(), want.Point())
			}
		}
		notes := func() []*archive.Object {
			return slices.DeleteFunc(w.place.store(t).Timelines[0].Notes, func(o *archive.Object) bool { return o.Reason != archive.LineageNoted })
		}
		for id := range int64(5) {
			expire := s.expiring(id + 1)
			check("a write")
			expire(s)
			check("an expiry")
			s.do(&pb.AuthRoleAddRequest{Name: string(rune('a' + id))})
			check("a new role")
			s.stop()
			s = w.start(true)
		}
		s.churn(1, time.Minute)
		before := notes()
		s.churn(400, time.Second) // with merges, and a base
		check("many writes")
		if after := notes(); len(before) != 1 || len(after) != 1 || after[0].Tag != before[0].Tag {
			t.Errorf("the timeline had %d notes, and has %d after ordinary writes; want one and the same", len(before), len(after))
		}
		s.reports()
	})
}

// The third restore has a revision far above production's. That must not cover what production writes afterwards.
func TestRestoreGivesUpOnlyWhatItSaw(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		production := w.start(true)
		production.churn(3, time.Second)
		drill := w.restored("").start(true)
		drill.churn(1, time.Second)
		drill.stop()
		restored := w.restored("1")
		production.churn(1, time.Second)
		production.stop()
		s := restored.start(true)
		synctest.Sleep(10 * time.Minute)
		s.reports(condition.BuriedWrites)
		s.says("has revision 5, which this store lacks")
	})
}
