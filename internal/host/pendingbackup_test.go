package host

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// place is a directory for backups that can be away.
type place struct {
	t   *testing.T
	dir string
}

func newPlace(t *testing.T) place {
	p := place{t, t.TempDir()}
	p.comeBack()
	return p
}

func (p place) path() string { return filepath.Join(p.dir, "link", "backups") }
func (p place) goAway()      { p.link(os.DevNull) }
func (p place) comeBack()    { p.link(".") }

func (p place) link(target string) {
	if err := errors.Join(os.Symlink(target, p.dir+"/new"), os.Rename(p.dir+"/new", p.dir+"/link")); err != nil {
		p.t.Fatal(err)
	}
}

func (f *fixture) page() string {
	w := httptest.NewRecorder()
	nt.Must[http.Handler](f.t)(f.webHandler()).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	return w.Body.String()
}

func (f *fixture) awaitCondition(name string, stores ...string) {
	f.t.Helper()
	for _, store := range stores {
		series := fmt.Sprintf("keelson_condition{name=%q,store=%q} 1", name, store)
		await.Until(f.t, series, func() bool { return strings.Contains(f.page(), series) })
	}
}

func (f *fixture) awaitNoCondition() {
	f.t.Helper()
	ofStore := regexp.MustCompile(`keelson_condition\{.*store="[^"]+"`) // the machine's disk may be slow
	var left []string
	defer func() {
		if left != nil {
			f.t.Log("these remain:", left)
		}
	}()
	await.Until(f.t, "the end of all conditions", func() bool {
		left = ofStore.FindAllString(f.page(), -1)
		return left == nil
	})
}

// onBothKinds runs a test on directories and on Postgres. Each call of storage returns the flags for a host without stores.
func onBothKinds(t *testing.T, test func(t *testing.T, storage func() []string)) {
	t.Parallel()
	t.Run("directories", func(t *testing.T) { test(t, func() []string { return nil }) })
	t.Run("postgres", func(t *testing.T) {
		db, n := pg.Run(t, pg.Options{}), 0
		test(t, func() []string {
			n++
			return []string{"--datastore=" + pg.Database(t, db, fmt.Sprint("host", n))}
		})
	})
}

func TestBackupCatchesUpAfterUnload(t *testing.T) {
	slow.Test(t)
	onBothKinds(t, testBackupCatchesUp)
}

func testBackupCatchesUp(t *testing.T, storage func() []string) {
	p := newPlace(t)
	flags := append(storage(), "--idle-time=10ms", "--backup-continuous=1h", "--backup-to="+p.path())
	f, names := newFixture(t, flags...), []string{"idle", "suspended", "deleted"}
	for _, name := range names {
		f.create(name)
	}
	for round, restart := range []bool{false, true} {
		for _, name := range names {
			f.awaitUnloaded(name)
		}
		p.goAway()
		for _, name := range names {
			f.must(f.stores.Resume(nt.Patient(t), &adminpb.StoreRequest{Name: name}))
			conn := f.as(f.clientCA.Client(name))
			nt.Must[*pb.PutResponse](t)(pb.NewKVClient(conn).Put(nt.Patient(t), &pb.PutRequest{Key: []byte("k")}))
			conn.Close()
		}
		f.must(f.stores.Suspend(nt.Patient(t), &adminpb.StoreRequest{Name: "suspended"}))
		f.must(f.stores.Delete(nt.Patient(t), &adminpb.StoreDeleteRequest{Name: "deleted"}))
		if restart {
			f.stop()
			f.start(flags...)
		}
		f.awaitCondition("backup_behind", names...)
		if page := f.page(); !strings.Contains(page, `backup_failing{store="idle"} 1`) || strings.Contains(page, `up{store="idle"} 0`) {
			t.Errorf("want a failing backup of a sound store:\n%s", page)
		}
		f.wantOwner(f.clientCA.Client("suspended"), "")
		p.comeBack()
		for _, name := range names {
			nt.AwaitBackup(t, filepath.Join(p.path(), f.Listing().Stores[name].ID), int64(3+round))
		}
		f.awaitNoCondition()
	}
	f.stop()
	f.prepare = func(h *Host) {
		if len(h.pendingBackups) > 0 {
			t.Errorf("after a clean stop the host would load %d stores", len(h.pendingBackups))
		}
	}
	f.start(flags...)
}

// The last check of a store comes before its last upload. Nothing would check a suspended store again.
func TestLastUploadEndsBackupFailing(t *testing.T) {
	t.Parallel()
	p := newPlace(t)
	f := newFixture(t, "--idle-time=10ms", "--backup-continuous=1h", "--backup-to="+p.path())
	f.create("a")
	nt.AwaitBackup(t, filepath.Join(p.path(), f.Listing().Stores["a"].ID), 2)
	f.awaitUnloaded("a")
	p.goAway()
	nt.Must[*pb.PutResponse](t)(pb.NewKVClient(f.as(f.clientCA.Client("a"))).Put(nt.Patient(t), &pb.PutRequest{Key: []byte("k")}))
	await.Until(t, "a failed upload", func() bool {
		f.Check(t.Context())
		return hasCondition(f.conditions()["a"], condition.BackupFailing)
	})
	p.comeBack()
	f.must(f.stores.Suspend(nt.Patient(t), &adminpb.StoreRequest{Name: "a"}))
	f.awaitNoCondition()
}
