package host

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// wantRecovery calls Recover. want has a part of each store's error, or else its state.
func (f *fixture) wantRecovery(r *adminpb.StoreRecoverRequest, want map[string]string) {
	f.t.Helper()
	stream, err := adminpb.NewStoreDataClient(f.as(f.admins.Client("x"))).Recover(nt.Patient(f.t), r)
	answers := 0
	for err == nil {
		var s *adminpb.StoreRecoverResponse
		if s, err = stream.Recv(); err == nil {
			if answers++; want[s.Name] == "" || !strings.Contains(cmp.Or(s.Error, s.State), want[s.Name]) {
				f.t.Fatalf("got %v, want %q", s, want[s.Name])
			}
		}
	}
	if !errors.Is(err, io.EOF) || answers != len(want) {
		f.t.Fatalf("got %d answers and %v, want %v", answers, err, want)
	}
}

// loseMachine stops the host, and starts one on a copy of a data directory.
func (f *fixture) loseMachine(image string, flags ...string) {
	f.stop()
	if err := errors.Join(os.RemoveAll(f.dir+"/data"), os.CopyFS(f.dir+"/data", os.DirFS(image))); err != nil {
		f.t.Fatal(err)
	}
	f.start(flags...)
	f.duringWatch(func() {})
}

func (f *fixture) purge(name string) {
	f.must(f.stores.Delete(nt.Patient(f.t), &adminpb.StoreDeleteRequest{Name: name, Purge: true}))
}

// wantSaved compares the catalog with its backup now, and expects no condition.
func (f *fixture) wantSaved() {
	f.t.Helper()
	if err := f.saver.save(nt.Patient(f.t), f.Listing()); err != nil || len(f.saver.conditions()) > 0 {
		f.t.Fatalf("the backup of the catalog: %v, %v", err, f.saver.conditions())
	}
}

// entries returns the names and contents of all saved entries.
func (p place) entries() (text string) {
	files := os.DirFS(p.path())
	for _, name := range nt.Must[[]string](p.t)(fs.Glob(files, "catalog/v1/*/0*")) {
		text += name + string(nt.Must[[]byte](p.t)(fs.ReadFile(files, name)))
	}
	if text == "" || strings.Contains(text, "PRIVATE") {
		p.t.Fatalf("want entries without keys, got %q", text)
	}
	return text
}

func TestRecoverLostHost(t *testing.T) {
	slow.Test(t)
	onBothKinds(t, testRecoverLostHost)
}

func testRecoverLostHost(t *testing.T, storage func() []string) {
	p, secret := newPlace(t), nt.Must[*age.HybridIdentity](t)(age.GenerateHybridIdentity())
	flags := []string{"--backup-continuous=100ms", "--backup-to=" + p.path(), "--backup-recipient=" + secret.Recipient().String()}
	f := newFixture(t, append(storage(), flags...)...)
	for _, name := range []string{"red", "blue", "green", "gone"} {
		f.create(name)
		nt.AwaitBackup(t, filepath.Join(p.path(), f.Listing().Stores[name].ID), 2)
	}
	f.wantSaved()
	f.purge("gone")
	f.purge("red")
	red := f.create("red")
	nt.AwaitBackup(t, filepath.Join(p.path(), f.Listing().Stores["red"].ID), 2)
	f.nameServer("red")
	f.setQuota("red", 50e6)
	f.must(f.stores.Suspend(nt.Patient(t), &adminpb.StoreRequest{Name: "blue"}))
	f.must(f.stores.Delete(nt.Patient(t), &adminpb.StoreDeleteRequest{Name: "green"}))
	f.stop()
	before, entries := f.Listing().Stores, p.entries()

	f.loseMachine(t.TempDir(), append(storage(), flags...)...)
	const noKey = "--backup-identity-file"
	f.wantRecovery(new(adminpb.StoreRecoverRequest), map[string]string{"red": noKey, "blue": noKey, "green": noKey})
	states := map[string]string{"red": "active", "blue": "suspended", "green": "deleted"}
	f.wantRecovery(&adminpb.StoreRecoverRequest{Identities: secret.String(), DryRun: true}, states)
	f.awaitCondition("newer_catalog", "red", "blue", "green")
	f.wantOwner(red, "")
	for range 2 {
		f.wantRecovery(&adminpb.StoreRecoverRequest{Identities: secret.String()}, states)
	}
	if f.wantSaved(); p.entries() != entries {
		t.Error("the new host has changed the saved entries")
	}
	for name := range states {
		got := *f.Listing().Stores[name]
		if got.Location = before[name].Location; !catalog.Alike(&got, before[name]) {
			t.Errorf("got %+v, want %+v", got, before[name])
		}
		nt.AwaitBackup(t, filepath.Join(p.path(), got.ID), 1e9)
		f.must(f.stores.Resume(nt.Patient(t), &adminpb.StoreRequest{Name: name}))
		f.wantOwner(f.clientCA.Client(name), name)
	}
	f.wantSaved()
	f.awaitNoCondition()
}

func TestOlderHostBuriesNoEntry(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	p, image := newPlace(t), t.TempDir()
	flags := []string{"--backup-continuous=100ms", "--backup-to=" + p.path()}
	f := newFixture(t, flags...)
	f.create("changed")
	f.create("purged")
	f.stop()
	if err := os.CopyFS(image, os.DirFS(f.dir+"/data")); err != nil {
		t.Fatal(err)
	}

	// Changes during an outage are saved afterwards, also across a restart.
	p.goAway()
	f.start(flags...)
	f.setQuota("changed", 50e6)
	f.purge("purged")
	f.awaitCondition("catalog_unsaved", "changed", "purged")
	f.stop()
	p.comeBack()
	f.start(flags...)
	f.create("missing")
	taken := f.create("taken")
	f.wantSaved()
	if f.saver.removeTombstones(t.Context()); nt.Must[*catalog.Listing](t)(f.catalog.Read(t.Context(), 0)).Stores["purged"] != nil {
		t.Error("the tombstone has stayed")
	}
	entries := p.entries()

	f.loseMachine(image, flags...)
	for i := range int64(3) { // more changes do not make the old entry the newer one
		f.setQuota("changed", 60e6+i)
	}
	f.must(f.stores.Create(nt.Patient(t), &adminpb.StoreCreateRequest{Name: "taken", Settings: &adminpb.StoreSettings{ClientNames: []string{"taken"}}}))
	request := &adminpb.StoreRecoverRequest{Names: []string{"taken"}}
	f.wantRecovery(request, map[string]string{"taken": "differs from the backup's"})
	f.purge("taken")
	f.stop()
	f.start(flags...)
	if f.awaitCondition("newer_catalog", "changed", "purged", "missing", "taken"); p.entries() != entries {
		t.Fatal("the older host has changed the saved entries")
	}
	f.wantRecovery(request, map[string]string{"taken": "active"})
	f.wantOwner(taken, "taken")
	for _, name := range []string{"changed", "purged", "missing"} {
		if !nt.Must[*adminpb.StoreAcceptResponse](t)(f.stores.Accept(nt.Patient(t), &adminpb.StoreRequest{Name: name})).Changed {
			t.Errorf("%s had nothing to accept", name)
		}
	}
	f.wantSaved()
	f.loseMachine(t.TempDir(), flags...)
	f.wantRecovery(&adminpb.StoreRecoverRequest{DryRun: true}, map[string]string{"changed": "active", "purged": "active", "taken": "active"})
}

func TestRecoverHidesNoLoss(t *testing.T) {
	t.Parallel()
	p := newPlace(t)
	flags := []string{"--backup-continuous=100ms", "--backup-to=" + p.path()}
	f := newFixture(t, flags...)
	for _, name := range []string{"keyless", "dataless", "behind", "damaged"} {
		f.create(name)
	}
	f.nameServer("keyless")
	f.stop()
	p.entries()
	stores, snapshot := f.Listing().Stores, destination.Snapshot{Cluster: 1, Revision: 5, Time: time.Now()}
	record := nt.Must[[]string](t)(filepath.Glob(p.path() + "/catalog/v1/damaged/0*"))[0]
	if err := errors.Join(
		os.RemoveAll(filepath.Join(p.path(), stores["dataless"].ID)),
		os.WriteFile(filepath.Join(p.path(), stores["behind"].ID, snapshot.Name()), nil, 0o600),
		os.WriteFile(record, bytes.Replace(nt.Must[[]byte](t)(os.ReadFile(record)), []byte("client-names"), []byte("client-nemas"), 1), 0o600),
	); err != nil {
		t.Fatal(err)
	}
	f.loseMachine(t.TempDir(), flags...)
	_ = f.service.Recreate(nt.Patient(t), stores["behind"], func(ctx context.Context, _ *catalog.Entry) error {
		_, err := f.stores.Create(ctx, &adminpb.StoreCreateRequest{Name: "behind", Settings: &adminpb.StoreSettings{ClientNames: []string{"behind"}}})
		if err == nil {
			t.Error("a store that is being recovered was created empty")
		}
		return errors.New("interrupted")
	})
	want := map[string]string{"keyless": "active", "dataless": "--accept-loss", "behind": "--accept-loss", "damaged": "is damaged"}
	f.wantRecovery(new(adminpb.StoreRecoverRequest), want)
	want["dataless"], want["behind"] = "suspended", "active"
	f.wantRecovery(&adminpb.StoreRecoverRequest{AcceptLoss: true}, want)
	f.awaitCondition("server_key_missing", "keyless")
	if f.nameServer("keyless"); strings.Contains(f.page(), "server_key_missing") {
		t.Error("the condition has outlasted its remedy")
	}
}

// duringWatch runs fn in place of the next recovery's wait.
func (f *fixture) duringWatch(fn func()) {
	f.saver.sleep = func(context.Context, time.Duration) bool {
		f.saver.sleep = func(context.Context, time.Duration) bool { return true }
		fn()
		return true
	}
}

func TestRecoverBesideLiveHost(t *testing.T) {
	t.Parallel()
	p := newPlace(t)
	flags := []string{"--backup-continuous=100ms", "--backup-to=" + p.path()}
	live, drill := newFixture(t, flags...), newFixture(t, flags...)
	live.create("idle")
	busy := pb.NewKVClient(live.as(live.create("busy")))
	live.wantSaved()
	for name, activity := range map[string]func(){
		"a write": func() {
			r := nt.Must[*pb.PutResponse](t)(busy.Put(nt.Patient(t), &pb.PutRequest{Key: []byte("k")}))
			nt.AwaitBackup(t, filepath.Join(p.path(), live.Listing().Stores["busy"].ID), r.Header.Revision)
		},
		"a setting":   func() { live.setQuota("busy", 50e6) },
		"a new store": func() { live.create("new") },
	} {
		drill.duringWatch(func() { activity(); live.wantSaved() })
		r := &recovery{Host: drill.Host, request: &adminpb.StoreRecoverRequest{Names: []string{"idle"}, AcceptLoss: true}}
		if _, err := r.plan(nt.Patient(t)); !errors.Is(err, errOldHostRuns) {
			t.Errorf("with %s: got %v, want a refusal", name, err)
		}
	}

	// The old host wakes up after the watch.
	live.stop()
	r := &recovery{Host: drill.Host, request: new(adminpb.StoreRecoverRequest)}
	nt.Must[[]string](t)(r.plan(nt.Patient(t)))
	live.start(flags...)
	nt.Must[*pb.PutResponse](t)(pb.NewKVClient(live.as(live.clientCA.Client("idle"))).Put(nt.Patient(t), &pb.PutRequest{Key: []byte("k")}))
	nt.AwaitBackup(t, filepath.Join(p.path(), live.Listing().Stores["idle"].ID), 3)
	if err := r.store(nt.Patient(t), &adminpb.StoreRecoverResponse{Name: "idle"}); !strings.Contains(fmt.Sprint(err), errOldHostRuns.Error()) {
		t.Errorf("with a late write: got %v, want a refusal", err)
	}
	drill.wantOwner(drill.clientCA.Client("idle"), "")
}

func TestRecoverBesideIdleHost(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	p := newPlace(t)
	flags := []string{"--backup-continuous=100ms", "--backup-to=" + p.path(), "--idle-time=10ms"}
	old, next := newFixture(t, flags...), newFixture(t, flags...)
	for _, name := range []string{"red", "blue"} {
		old.create(name)
		old.awaitUnloaded(name)
	}
	old.wantSaved()
	awaitMark := func() {
		before, _ := os.ReadFile(p.path() + "/running/v1/host.json")
		await.Until(t, "another mark", func() bool {
			now, err := os.ReadFile(p.path() + "/running/v1/host.json")
			return err == nil && !bytes.Equal(now, before)
		})
	}
	next.duringWatch(awaitMark)
	r := &recovery{Host: next.Host, request: new(adminpb.StoreRecoverRequest)}
	if _, err := r.plan(nt.Patient(t)); !errors.Is(err, errOldHostRuns) {
		t.Fatalf("got %v, want a refusal", err)
	}

	// The old host starts again after the watch, and stays idle.
	old.stop()
	nt.Must[[]string](t)(r.plan(nt.Patient(t)))
	old.start(flags...)
	awaitMark()
	if err := r.store(nt.Patient(t), &adminpb.StoreRecoverResponse{Name: "red"}); !strings.Contains(fmt.Sprint(err), errOldHostRuns.Error()) {
		t.Fatalf("after a late start: got %v, want a refusal", err)
	}

	// A host that has only a part of the stores does not take itself for the old host. It marks once it has them all.
	old.stop()
	next.saver.sleep = wait.Sleep
	for _, name := range []string{"red", "blue"} {
		next.wantRecovery(&adminpb.StoreRecoverRequest{Names: []string{name}}, map[string]string{name: "active"})
	}
	awaitMark()
}

func TestHostReportsItsMark(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	assert.OK(t, os.WriteFile(dir+"/running", nil, 0o600))
	f := newFixture(t, "--backup-continuous=100ms", "--backup-to="+dir)
	f.create("red")
	failing := func() bool { return hasCondition(f.ownConditions(), condition.BackupFailing) }
	await.Until(t, "backup_failing", failing)
	assert.OK(t, os.Remove(dir+"/running"))
	await.Until(t, "the end of backup_failing", func() bool { return !failing() })
}

// A recovery of many stores takes long. Meanwhile another command may recover one of them, and the operator may go on with it.
func TestSlowRecoveryUndoesNothing(t *testing.T) {
	t.Parallel()
	flags := []string{"--backup-continuous=100ms", "--backup-to=" + t.TempDir()}
	f := newFixture(t, flags...)
	purged := f.create("purged")
	f.create("kept")
	f.loseMachine(t.TempDir(), flags...)
	slow := &recovery{Host: f.Host, request: new(adminpb.StoreRecoverRequest)}
	nt.Must[[]string](t)(slow.plan(nt.Patient(t)))
	f.wantRecovery(slow.request, map[string]string{"purged": "active", "kept": "active"})
	f.purge("purged")
	if err := slow.store(nt.Patient(t), &adminpb.StoreRecoverResponse{Name: "purged"}); !strings.Contains(fmt.Sprint(err), "was purged") {
		t.Errorf("the purged store: got %v, want a refusal", err)
	}
	f.wantOwner(purged, "")
	if err := slow.store(nt.Patient(t), &adminpb.StoreRecoverResponse{Name: "kept"}); err != nil {
		t.Errorf("the recovered store: %v", err)
	}
}

// The purge of a held store is backed up, so no recovery could follow it. A damaged entry cannot be purged.
func TestRecoverAdvisesNoFinalPurge(t *testing.T) {
	f, saved := newFixture(t), &catalog.Entry{Name: "red"}
	for want, e := range map[string]*catalog.Entry{
		"keelson store show red": {Name: "red", State: catalog.Active, WentBack: &catalog.WentBack{Seen: saved}},
		"--forget red":           {Name: "red", State: catalog.Damaged},
	} {
		got := fmt.Sprint(f.service.CheckRecreate(saved, &catalog.Listing{Stores: map[string]*catalog.Entry{"red": e}}))
		if !strings.Contains(got, want) || strings.Contains(got, "--purge") {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// folderBucket lists only whole folders, as Amazon's directory buckets do.
type folderBucket struct{ destination.Target }

func (b folderBucket) ScanObjects(ctx context.Context, prefix string, begin func() destination.Visitor) error {
	if !strings.HasSuffix(prefix, "/") {
		return errors.New("the prefix must end in a slash")
	}
	return b.Target.ScanObjects(ctx, prefix, begin)
}

func TestEarlierFoldersInDirectoryBucket(t *testing.T) {
	t.Parallel()
	f := newFixture(t, "--backup-continuous=100ms", "--backup-to="+t.TempDir())
	f.create("red")
	f.create("red-2")
	f.wantSaved()
	place, red := folderBucket{f.saver.Place}, f.Listing().Stores["red"]
	f.purge("red")
	f.wantSaved()
	if got := foldersOf(t.Context(), place, red); len(got) != 1 || got[red.ID] != fatePurged {
		t.Errorf("got %v, want %s", got, red.ID)
	}
	if all, err := (&catalog.Backup{Place: place}).List(t.Context()); len(all) != 2 {
		t.Errorf("got %v, %v, want two names", all, err)
	}
}

func TestLoggedRemediesNameTheSocket(t *testing.T) {
	f := newFixture(t)
	f.stop()
	f.rules.Store(&rules{listing: &catalog.Listing{Stores: map[string]*catalog.Entry{"red": {Name: "red", ServerCert: "keyless", Lost: 5}}}})
	f.conditions()
	if got := fmt.Sprint(f.board.lists["red"].All()); strings.Count(got, f.settings.adminFlag) != 3 {
		t.Errorf("want three commands with the socket: %s", got)
	}
}
