package conditions

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func continuous(place string, more ...string) []string {
	return append(more, "--backup-to="+place, "--backup-continuous=50ms")
}

func scheduled(place string, more ...string) []string {
	return append(more, "--backup-to="+place, "--backup-schedule=@every 1h")
}

// backedUp writes a key, and waits until the continuous backup has it.
func (s *server) backedUp(place string) *server {
	nt.AwaitBackup(s.t, place, s.put("k", 1))
	return s
}

func (s *server) awaitSnapshot() {
	type backup struct {
		Age *int64 `json:"age_seconds"`
	}
	awaitJSON(s, func(st struct{ Backups []backup }) bool { return len(st.Backups) == 1 && st.Backups[0].Age != nil }, "status")
}

// clone stops the server, and returns another with a copy of its data.
func (s *server) clone() *server {
	s.stop()
	other := newServer(s.t)
	assert.OK(s.t, os.CopyFS(other.DataDir, os.DirFS(s.DataDir)))
	return other
}

// moveAway is the hand that renames a path.
func moveAway(t *testing.T) operator.Hand {
	return func(step remedy.Step, _ string) {
		assert.OK(t, os.Rename(step.Target, filepath.Join(t.TempDir(), "away")))
	}
}

// keyCount returns the number of keys with a prefix.
func (s *server) keyCount(prefix string) (n int) {
	for key := range s.ready().revisions() {
		if strings.HasPrefix(key, prefix) {
			n++
		}
	}
	return n
}

// follow carries out one way of a condition's plan, where more must follow before the store is well.
func (s situation) follow(name condition.Name) {
	s.t.Helper()
	hands := s.everyHand()
	maps.Copy(hands, s.hands)
	operator.Follow(s.t, name, s.awaitStatus(func(st status) bool { return st.has(name) }).find(name).Plan[s.way], hands)
}

var _ = bringsAbout(condition.NoBackup, func(t *testing.T) situation {
	return situation{server: serve(t), choices: map[string]string{"DESTINATION": t.TempDir()}}
})

var _ = bringsAbout(condition.BackupFailing, func(t *testing.T) situation {
	place := filepath.Join(t.TempDir(), "place")
	assert.OK(t, os.WriteFile(place, nil, 0o600))
	s := serveLater(t, continuous(place)...)
	s.put("k", 1)
	return situation{server: s, byHand: func() { assert.OK(t, os.Remove(place)) }}
})

var _ = bringsAbout(condition.BackupLate, func(t *testing.T) situation {
	place := filepath.Join(t.TempDir(), "place")
	assert.OK(t, os.WriteFile(place, nil, 0o600))
	s := serveLater(t, scheduled(place)...)
	s.pass(3 * time.Hour)
	return situation{server: s, byHand: func() { assert.OK(t, os.Remove(place)) }}
})

var _ = bringsAbout(condition.BackupLost, backupGone(0), backupGone(1),
	verifyFails(continuous, bases, 0), verifyFails(continuous, bases, 1),
	verifyFails(continuous, "continuous/v1/*/*/claim-*", 0), verifyFails(continuous, "continuous/v1/*/*/note-*-writer-*", 1), verifyFails(scheduled, "*.db", 0))

const bases = "continuous/v1/*/*/base-*"

func backupGone(way int) func(*testing.T) situation {
	return func(t *testing.T) situation {
		place, gone := t.TempDir(), filepath.Join(t.TempDir(), "gone")
		s := serve(t, continuous(place)...).backedUp(place)
		s.awaitStatus(status.sound)
		assert.OK(t, os.Rename(filepath.Join(place, "continuous"), gone))
		return situation{server: s, way: way, hands: operator.Hands{remedy.ActionPutBack: func(remedy.Step, string) {
			paste(t, remedy.Words{"cp", "-a", gone + "/.", place + "/continuous"}.String())
		}}}
	}
}

// verifyFails has damage that only keelson backup verify sees: the file is intact again before the server reads it.
func verifyFails(flags func(string, ...string) []string, pattern string, way int) func(*testing.T) situation {
	return func(t *testing.T) situation {
		place, s := t.TempDir(), serve(t)
		s.put("k", 1)
		s.start(flags(place)...).ready().awaitStatus(status.sound)
		s.stop()
		files, err := filepath.Glob(filepath.Join(place, pattern))
		assert.OK(t, err)
		flip := func() {
			data, err := os.ReadFile(files[0])
			assert.OK(t, err)
			data[len(data)/2] ^= 1
			assert.OK(t, os.WriteFile(files[0], data, 0o600))
		}
		flip()
		paste(t, fmt.Sprintf("! keelson backup verify --from=%s --snapshots-only=%t", place, pattern == "*.db"))
		flip()
		s.start(flags(place)...).ready()
		return situation{server: s, way: way, hands: operator.Hands{remedy.ActionPutBack: func(remedy.Step, string) {}}}
	}
}

// buried returns a server that has gone back, and lacks the key "buried" of its backup.
func buried(t *testing.T, name condition.Name) *server {
	place, s := t.TempDir(), serve(t)
	backUp := func(s *server) *server {
		if name == condition.BuriedWrites {
			return s.start(continuous(place)...).ready().backedUp(place)
		}
		s.start(scheduled(place)...).ready().awaitSnapshot()
		return s
	}
	if name == condition.BuriedWrites { // the copy must belong to the backup's store
		backUp(s)
	}
	old := s.clone()
	s.start().ready().put("buried", 1)
	backUp(s).stop()
	return backUp(old)
}

var (
	_ = bringsAbout(condition.BuriedWrites, func(t *testing.T) situation { return situation{server: buried(t, condition.BuriedWrites)} })
	_ = bringsAbout(condition.BuriedSnapshot, func(t *testing.T) situation { return situation{server: buried(t, condition.BuriedSnapshot)} })
)

// TestRemedyKeepsBuriedWrites takes the other way than TestEveryPlan.
func TestRemedyKeepsBuriedWrites(t *testing.T) {
	t.Parallel()
	for _, name := range []condition.Name{condition.BuriedWrites, condition.BuriedSnapshot} {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			s := buried(t, name)
			situation{server: s, way: 1, hands: operator.Hands{remedy.ActionMoveAway: moveAway(t)}}.follow(name)
			assert.Equal(t, s.keyCount("buried"), 1)
			s.ends(name)
			if name == condition.BuriedSnapshot { // the restore has changed the cluster's ID
				situation{server: s}.follow(condition.SeveralStores)
			}
			s.awaitStatus(status.sound)
		})
	}
}

func withRival(t *testing.T) (s, rival *server) {
	place := t.TempDir()
	s = serve(t, continuous(place)...).backedUp(place)
	rival = s.clone()
	s.start(continuous(place)...).ready().backedUp(place)
	rival.start(continuous(place)...).ready().put("other", 1)
	return s, rival
}

// The end of a rival leaves its writes buried.
var _ = bringsAbout(condition.BackupRival, func(t *testing.T) situation {
	s, rival := withRival(t)
	return situation{server: s, hands: operator.Hands{
		remedy.ActionStopOther: func(remedy.Step, string) { rival.stop() },
		remedy.ActionWait: func(remedy.Step, string) {
			s.ends(condition.BackupRival)
			situation{server: s}.follow(condition.BuriedWrites)
		},
	}}
}, func(t *testing.T) situation {
	_, rival := withRival(t)
	return situation{server: rival, way: 1, keeps: "other", choices: map[string]string{"DESTINATION": t.TempDir()}}
})

var (
	_ = bringsAbout(condition.BackupUnencrypted, keyless(continuous, 0), keyless(continuous, 1))
	_ = bringsAbout(condition.SnapshotsUnencrypted, keyless(scheduled, 0))
)

func keyless(flags func(string, ...string) []string, way int) func(*testing.T) situation {
	return func(t *testing.T) situation {
		place := t.TempDir()
		recipient, _ := agetest.Key(t)
		s := serve(t, flags(place, "--backup-recipient="+recipient)...)
		s.awaitStatus(status.sound)
		return situation{server: s.start(flags(place)...).ready(), way: way, choices: map[string]string{"PUBLIC_KEY": recipient}}
	}
}

var _ = bringsAbout(condition.BackupNotShared, func(t *testing.T) situation {
	s := besideBackup(t, continuous(t.TempDir())...)
	s.byHand = func() { s.start(continuous(s.choices["DESTINATION"], s.Flags...)...) }
	return s
})

// besideBackup starts a second server with other flags. It uses Postgres, where the first server stays in charge.
func besideBackup(t *testing.T, flags ...string) situation {
	place, datastore := t.TempDir(), "--datastore="+pg.Run(t, pg.Options{}).URL("postgres")
	serve(t, continuous(place, datastore)...).backedUp(place).awaitStatus(status.sound)
	s := newServer(t)
	s.Name = "n1"
	return situation{server: s.start(append(flags, datastore)...).ready(), choices: map[string]string{"DESTINATION": place}}
}

// Only the status sees this cause, so the server has no metric for it.
func TestServerWithoutTheOthersBackup(t *testing.T) {
	t.Parallel()
	s := besideBackup(t)
	s.awaitStatus(func(st status) bool { return st.has(condition.BackupNotShared) })
	s.start(continuous(s.choices["DESTINATION"], s.Flags...)...).ready().awaitStatus(status.sound)
}

var _ = bringsAbout(condition.SeveralStores, anotherStore(0), anotherStore(2))

func anotherStore(way int) func(*testing.T) situation {
	return func(t *testing.T) situation {
		place := t.TempDir()
		serve(t, continuous(place)...).backedUp(place).stop()
		s := serveLater(t, continuous(place)...)
		s.put("k", 1)
		return situation{server: s, way: way, choices: map[string]string{"DESTINATION": t.TempDir()}}
	}
}

// A server has begun empty, and then gets the backup of its former store. The operator first keeps the new store, and then wants the old one back.
func TestEmptyBesideFormerStore(t *testing.T) {
	t.Parallel()
	for name, flags := range map[condition.Name]func(string, ...string) []string{condition.SeveralStores: continuous, condition.BuriedSnapshot: scheduled} {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			place, s := t.TempDir(), serve(t)
			s.put("former", 1)
			s.start(flags(place)...).ready().awaitStatus(status.sound)
			s.stop()
			assert.OK(t, os.RemoveAll(s.DataDir))
			s.start().ready().stop()
			plan := s.start(flags(place)...).ready().awaitStatus(func(st status) bool { return st.has(name) }).find(name).Plan
			hands := situation{server: s}.everyHand()
			hands[remedy.ActionMoveAway] = moveAway(t)
			operator.Follow(t, name, plan[0], hands)
			if st := s.awaitStatus(func(status) bool { return true }); st.has(name) {
				t.Errorf("the next status is %s", st.text)
			}
			s.awaitStatus(status.sound)
			paste(t, "keelson restore --dry-run --from "+place)

			operator.Follow(t, name, plan[1], hands)
			assert.Equal(t, *s.ready().awaitStatus(status.sound).Keys, 1)
		})
	}
}

// waitsFor is isCured for an empty server, which has no client port yet. Afterwards it must have the key "k".
func (s situation) waitsFor(name condition.Name) {
	s.awaitMetric(name, 1)
	s.wantInReport(string(name))
	s.follow(name)
	s.ends(name)
	assert.Equal(s.t, s.keyCount("k"), 1)
}

// emptyServers bring about the conditions of --restore-if-empty.
var emptyServers = map[condition.Name]func(*testing.T) situation{
	condition.NewerBackup: func(t *testing.T) situation {
		place := t.TempDir()
		old := serve(t, continuous(place)...).backedUp(place)
		old.start().ready().put("k", 3)
		old.mustRun("backup", "--backup-to="+place)
		old.stop()
		return situation{server: newServer(t).start(continuous(place, "--restore-if-empty")...)}
	},
	condition.BackupInUse: func(t *testing.T) situation {
		place := t.TempDir()
		first := serve(t, continuous(place)...).backedUp(place)
		go func() {
			for wait.Sleep(t.Context(), betweenCommands) {
				_, _ = pb.NewKVClient(first.conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}) // fails after the cure
			}
		}()
		s := newServer(t).start(continuous(place, "--restore-if-empty")...)
		return situation{server: s, way: 1, hands: operator.Hands{remedy.ActionStopOther: func(remedy.Step, string) { first.stop() }}}
	},
	condition.SeveralStores: func(t *testing.T) situation {
		place, another := t.TempDir(), t.TempDir()
		serve(t, continuous(place)...).backedUp(place).stop()
		serve(t, continuous(another)...).backedUp(another).stop()
		assert.OK(t, os.CopyFS(place, os.DirFS(another)))
		return situation{server: newServer(t).start(continuous(place, "--restore-if-empty")...)}
	},
}

func TestEmptyServerWaits(t *testing.T) {
	t.Parallel()
	for name, arrange := range emptyServers {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			s := arrange(t)
			s.awaitStatus(func(st status) bool { return st.has(name) })
			s.waitsFor(name)
		})
	}
}

var _ = bringsAbout(condition.WritesLost, lostInFailover(false), lostInFailover(true))

func lostInFailover(backedUp bool) func(*testing.T) situation {
	return func(t *testing.T) situation {
		db, place := pg.RunService(t), t.TempDir()
		flags := []string{"--datastore=" + db.URL()}
		if backedUp {
			flags = continuous(place, flags...)
		}
		s := serve(t, flags...)
		if backedUp {
			s.backedUp(place)
		}
		failOver := db.Fork()
		if revision := s.put("lost", 3); backedUp {
			nt.AwaitBackup(t, place, revision)
		}
		failOver()
		// The condition also holds while the server still tries to mark the log.
		assert.OK(t, db.Primary.Await(await.Context(t), "SELECT least(count(*), 1) FROM keelson.log WHERE kind = 6", "1"))
		return situation{server: s, way: 1, hands: operator.Hands{
			remedy.ActionRun: func(step remedy.Step, _ string) {
				paste(t, "PGPASSWORD="+condition.Command(db.Primary.Password())+" "+step.Words.String())
			},
			remedy.ActionExecute: func(step remedy.Step, _ string) { nt.Must[string](t)(db.Primary.Query(t.Context(), step.Target)) },
		}}
	}
}
