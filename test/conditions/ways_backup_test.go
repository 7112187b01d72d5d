package conditions

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// formerStore leaves the backup of a store with the key "former" in a new place.
func formerStore(t *testing.T, flags func(string, ...string) []string) (place string, former *server) {
	place, former = t.TempDir(), serve(t)
	former.put("former", 1)
	former.start(flags(place)...).ready().awaitStatus(status.sound)
	former.stop()
	return place, former
}

// emptyAt starts a server without data, which is to restore the backup.
func emptyAt(t *testing.T, place string) *server {
	return newServer(t).start(continuous(place, "--restore-if-empty")...)
}

// emptyBesideBuried returns an empty server. The newest timeline of its backup has the key "newest", and another has "buried".
func emptyBesideBuried(t *testing.T) *server {
	place, s := formerStore(t, continuous)
	old := s.clone()
	nt.AwaitBackup(t, place, s.startAgain().ready().put("buried", 3))
	s.stop()
	old.start(continuous(place)...).ready().put("newest", 1)
	old.awaitStatus(func(st status) bool { return st.has(condition.BuriedWrites) })
	old.stop()
	return emptyAt(t, place)
}

// choosesAnother returns a server with the key "own", whose --backup-store names the former store.
func choosesAnother(t *testing.T) *server {
	place, _ := formerStore(t, continuous)
	stores, err := filepath.Glob(filepath.Join(place, "continuous/v1/*"))
	assert.OK(t, err)
	s := serveLater(t, continuous(place)...)
	s.put("own", 1)
	return s.start(continuous(place, "--restore-if-empty", "--backup-store="+filepath.Base(stores[0]))...).ready()
}

// buriedInCluster lets all members go back to copies that lack the key "buried".
func buriedInCluster(t *testing.T, all []*server) {
	place := t.TempDir()
	var copies []string
	restart := func(meanwhile func(i int, s *server)) {
		for _, s := range all {
			s.stop()
		}
		for i, s := range all {
			meanwhile(i, s)
			s.startAgain()
		}
		all[0].ready()
	}
	restart(func(_ int, s *server) { s.Flags = continuous(place, s.Flags...) })
	all[0].backedUp(place)
	restart(func(i int, s *server) {
		copies = append(copies, t.TempDir())
		assert.OK(t, os.CopyFS(copies[i], os.DirFS(s.DataDir)))
	})
	nt.AwaitBackup(t, place, all[0].put("buried", 3))
	restart(func(i int, s *server) { s.DataDir = copies[i] })
	all[1].ready().put("later", 1)
	all[0].operate().takes(condition.BuriedWrites, "you need the buried writes")
	all[1].isWellWith("k", "buried")
}

var _ = followed(map[string]func(*testing.T){
	"buried writes in a static cluster": func(t *testing.T) { buriedInCluster(t, grown(t)) },
	"buried writes with peers":          func(t *testing.T) { buriedInCluster(t, managed(t)) },

	"an empty server discards buried writes": func(t *testing.T) {
		s := emptyBesideBuried(t)
		s.operate().takes(condition.NewerBackup, "you do not need the buried writes")
		s.isWellWith("former", "newest")
	},
	"an empty server restores buried writes": func(t *testing.T) {
		s := emptyBesideBuried(t)
		s.operate().takes(condition.NewerBackup, "you need them")
		s.isWellWith("former", "buried")
	},
	"an empty server discards a newer snapshot": func(t *testing.T) {
		place, old := formerStore(t, continuous)
		old.start().ready().put("unneeded", 1)
		old.mustRun("backup", "--backup-to="+place)
		old.stop()
		s := emptyAt(t, place)
		s.operate().takes(condition.NewerBackup, "you do not need its writes")
		s.isWellWith("former")
	},
	"an empty server restores the only snapshot": func(t *testing.T) {
		place, _ := formerStore(t, scheduled)
		s := emptyAt(t, place)
		s.operate().takes(condition.NewerBackup, "")
		s.isWellWith("former")
	},
	"an empty server stays empty beside snapshots": func(t *testing.T) {
		place, _ := formerStore(t, scheduled)
		s := emptyAt(t, place)
		s.operate("DESTINATION", t.TempDir()).takes(condition.NewerBackup, "you want an empty store")
		s.isWellWith()
	},
	"a server without --restore-if-empty restores its backup": func(t *testing.T) {
		place, _ := formerStore(t, continuous)
		s := newServer(t).start(continuous(place)...)
		s.operate().takes(condition.NewerBackup, "the earlier store is lost")
		s.isWellWith("former")
	},
	"a server without --restore-if-empty begins empty": func(t *testing.T) {
		place, _ := formerStore(t, continuous)
		s := newServer(t).start(continuous(place)...)
		s.operate("DESTINATION", t.TempDir()).takes(condition.NewerBackup, "you want an empty store")
		s.isWellWith()
	},
	"an empty server leaves a backup in use": func(t *testing.T) {
		place := t.TempDir()
		first := serve(t, continuous(place)...).backedUp(place)
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go func() {
			for wait.Sleep(ctx, betweenCommands) {
				_, _ = pb.NewKVClient(first.conn).Put(ctx, &pb.PutRequest{Key: []byte("k")}) // fails when the test ends
			}
		}()
		s := emptyAt(t, place)
		s.operate("DESTINATION", t.TempDir()).takes(condition.BackupInUse, "a store of its own")
		s.isWellWith()
		first.isWellWith("k")
	},

	"the flag names another store, which is not needed": func(t *testing.T) {
		s := choosesAnother(t)
		s.operate().takes(condition.SeveralStores, "you keep the store as it is")
		s.isWellWith("own")
	},
	"the flag names another store, which is needed": func(t *testing.T) {
		s := choosesAnother(t)
		s.operate().takes(condition.SeveralStores, "you need that store's data")
		s.isWellWith("former")
	},
	"snapshots beside those of a store that runs": func(t *testing.T) {
		place, _ := formerStore(t, scheduled)
		s := newServer(t)
		s.start("--initial-cluster-token=other").ready().put("own", 1)
		s.start(scheduled(place)...).ready()
		s.operate("DESTINATION", t.TempDir()).takes(condition.SeveralStores, "another store that still runs")
		s.isWellWith("own")
	},
	"snapshots beside an unneeded continuous backup": func(t *testing.T) {
		place, _ := formerStore(t, continuous)
		s := serve(t)
		s.put("own", 1)
		s.start(scheduled(place)...).ready()
		s.operate().takes(condition.SeveralStores, "you need none of its data")
		s.isWellWith("own")
	},
	"snapshots beside the store's own continuous backup": func(t *testing.T) {
		place, s := formerStore(t, continuous)
		s.start(scheduled(place)...).ready().put("own", 1)
		s.operate().takes(condition.SeveralStores, "")
		s.isWellWith("former", "own")
	},

	"the rival has the right data": func(t *testing.T) {
		place, s := formerStore(t, continuous)
		rival := s.clone()
		s.startAgain().ready().backedUp(place)
		rival.start(continuous(place)...).ready().put("right", 1)
		s.operate().with(remedy.ActionRedirect, func(remedy.Step, string) {}).takes(condition.BackupRival, "the other server has the right data")
		rival.operate().takes(condition.BuriedWrites, "you keep the store as it is")
		rival.isWellWith("former", "right")
	},
})
