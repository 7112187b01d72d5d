package conditions

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func continuous(place string, more ...string) []string {
	return append(more, "--backup-dir="+place, "--backup-continuous=50ms")
}

func scheduled(place string, more ...string) []string {
	return append(more, "--backup-dir="+place, "--backup-schedule=@every 1h")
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

func noBackup(t *testing.T) (*server, cure) {
	place, s := t.TempDir(), serve(t)
	return s, func(string) { s.start(continuous(place)...) }
}

func backupFailing(t *testing.T) (*server, cure) {
	place := t.TempDir()
	obstacle := filepath.Join(place, "continuous")
	assert.OK(t, os.WriteFile(obstacle, nil, 0o600))
	s := serve(t, continuous(place)...)
	s.put("k", 1)
	return s, func(string) { assert.OK(t, os.Remove(obstacle)) }
}

func backupLate(t *testing.T) (*server, cure) {
	place := filepath.Join(t.TempDir(), "place")
	assert.OK(t, os.Mkdir(place, 0o700))
	s := serve(t, scheduled(place)...)
	s.awaitSnapshot()
	assert.OK(t, os.RemoveAll(place))
	assert.OK(t, os.WriteFile(place, nil, 0o600))
	s.pass(3 * time.Hour)
	return s, func(string) { assert.OK(t, errors.Join(os.Remove(place), os.MkdirAll(place, 0o700))) }
}

func backupLost(t *testing.T) (*server, cure) {
	place := t.TempDir()
	s := serve(t, continuous(place)...).backedUp(place)
	s.awaitStatus(status.sound)
	assert.OK(t, os.Rename(filepath.Join(place, "continuous"), filepath.Join(t.TempDir(), "gone")))
	return s, nil
}

func buriedWrites(t *testing.T) (*server, cure) {
	place := t.TempDir()
	s := serve(t, continuous(place)...).backedUp(place)
	old := s.clone()
	s.start(continuous(place)...).ready().backedUp(place).stop()
	return old.start(continuous(place)...).ready(), nil
}

func backupRival(t *testing.T) (*server, cure) {
	place := t.TempDir()
	s := serve(t, continuous(place)...).backedUp(place)
	rival := s.clone()
	s.start(continuous(place)...).ready().backedUp(place)
	rival.start(continuous(place)...).ready().put("other", 1)
	return s, func(string) { rival.stop() }
}

func backupUnencrypted(t *testing.T) (*server, cure) {
	place := t.TempDir()
	recipient, _ := agetest.Key(t)
	encrypted := continuous(place, "--backup-recipient="+recipient)
	s := serve(t, encrypted...).backedUp(place)
	return s.start(continuous(place)...).ready(), func(string) { s.start(encrypted...) }
}

// backupNotShared uses Postgres, where the first server stays in charge. A cluster may elect another on a busy machine.
func backupNotShared(t *testing.T) (*server, cure) {
	place, apart := t.TempDir(), t.TempDir()
	datastore := "--datastore=" + pg.Run(t, pg.Options{}).URL("postgres")
	serve(t, continuous(place, datastore)...).backedUp(place)
	s := newServer(t)
	s.Name = "n1"
	return s.start(continuous(apart, datastore)...).ready(), func(string) { s.start(continuous(place, datastore)...) }
}

func severalStores(t *testing.T) (*server, cure) {
	place, another := t.TempDir(), t.TempDir()
	s := serve(t, continuous(place, "--restore-if-empty")...).backedUp(place)
	serve(t, continuous(another)...).backedUp(another).stop()
	folders, err := filepath.Glob(another + "/continuous/v1/*")
	assert.OK(t, err)
	moved := strings.Replace(folders[0], another, place, 1)
	assert.OK(t, os.Rename(folders[0], moved))
	return s, func(string) { assert.OK(t, os.Rename(moved, folders[0])) }
}

func buriedSnapshot(t *testing.T) (*server, cure) {
	place, s := t.TempDir(), serve(t)
	old := s.clone()
	s.start().ready().put("k", 3)
	s.start(scheduled(place)...).ready().awaitSnapshot()
	s.stop()
	old.start(scheduled(place)...).ready().awaitSnapshot()
	return old, nil
}

func snapshotsUnencrypted(t *testing.T) (*server, cure) {
	place := t.TempDir()
	recipient, _ := agetest.Key(t)
	encrypted := scheduled(place, "--backup-recipient="+recipient)
	s := serve(t, encrypted...)
	s.awaitSnapshot()
	return s.start(scheduled(place)...).ready(), func(string) { s.start(encrypted...).ready().awaitSnapshot() }
}

// TestRemedyKeepsBuriedWrites takes the other choice than TestEveryCondition.
func TestRemedyKeepsBuriedWrites(t *testing.T) {
	t.Parallel()
	for name, flags := range map[condition.Name]func(string, ...string) []string{condition.BuriedWrites: continuous, condition.BuriedSnapshot: scheduled} {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			place, s := t.TempDir(), serve(t)
			backUp := func(s *server) {
				if s.start(flags(place)...).ready(); name == condition.BuriedSnapshot {
					s.awaitSnapshot()
				} else {
					s.backedUp(place)
				}
			}
			if name == condition.BuriedWrites { // the copy must belong to the backup's store
				backUp(s)
			}
			old := s.clone()
			s.start().ready().put("buried", 1)
			backUp(s)
			s.stop()
			backUp(old)
			remedy := old.awaitStatus(func(st status) bool { return st.has(name) }).find(name).Remedy
			old.stop()
			assert.OK(t, os.RemoveAll(old.DataDir))
			command, _, _ := strings.Cut(remedy[max(strings.Index(remedy, "keelson restore"), 0):], " and start the servers")
			paste(t, command)

			backUp(old)
			got, err := pb.NewKVClient(old.conn).Range(await.Context(t), &pb.RangeRequest{Key: []byte("buried"), RangeEnd: []byte("buriee")})
			assert.OK(t, err)
			assert.Equal(t, got.Count, 1)
			old.ends(name)
		})
	}
}

// A server begins empty beside the backup of its former store. The operator first keeps the new store, and then wants the old one back.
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
			remedy := s.start(flags(place)...).ready().awaitStatus(func(st status) bool { return st.has(name) }).find(name).Remedy
			back, keep, _ := strings.Cut(remedy, "run: ")
			paste(t, keep)
			if st := s.awaitStatus(func(status) bool { return true }); st.has(name) {
				t.Errorf("the next status is %s", st.text)
			}
			s.awaitStatus(status.sound)
			paste(t, "keelson restore --dry-run --from "+place)

			s.stop()
			assert.OK(t, os.RemoveAll(s.DataDir))
			for _, command := range regexp.MustCompile(`run (keelson .*?) (and start|once)`).FindAllStringSubmatch(back, -1) {
				paste(t, command[1])
			}
			st := s.start(flags(place)...).ready().awaitStatus(status.sound)
			assert.Equal(t, *st.Keys, 1)
		})
	}
}
