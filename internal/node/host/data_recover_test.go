package host

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/admin/adminpb"
	"github.com/keelson-io/keelson/internal/catalog"
	nt "github.com/keelson-io/keelson/test/nodetest"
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

func TestRecoverLostHost(t *testing.T) { onBothKinds(t, testRecoverLostHost) }

func testRecoverLostHost(t *testing.T, storage func() []string) {
	p, secret := newPlace(t), nt.Must[*age.X25519Identity](t)(age.GenerateX25519Identity())
	flags := []string{"--backup-continuous=100ms", "--backup-dir=" + p.path(), "--backup-recipient=" + secret.Recipient().String()}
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
	t.Parallel()
	p, image := newPlace(t), t.TempDir()
	flags := []string{"--backup-continuous=100ms", "--backup-dir=" + p.path()}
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
	if f.saver.removeRemnants(t.Context()); nt.Must[*catalog.Listing](t)(f.catalog.Read(t.Context(), 0)).Stores["purged"] != nil {
		t.Error("the remnant has stayed")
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
	flags := []string{"--backup-continuous=100ms", "--backup-dir=" + p.path()}
	f := newFixture(t, flags...)
	for _, name := range []string{"keyless", "dataless", "behind", "damaged"} {
		f.create(name)
	}
	f.nameServer("keyless")
	f.stop()
	p.entries()
	stores, snapshot := f.Listing().Stores, backup.Backup{Cluster: 1, Revision: 5, Time: time.Now()}
	record := nt.Must[[]string](t)(filepath.Glob(p.path() + "/catalog/v1/damaged/0*"))[0]
	if err := errors.Join(
		os.RemoveAll(filepath.Join(p.path(), stores["dataless"].ID)),
		os.WriteFile(filepath.Join(p.path(), stores["behind"].ID, snapshot.Name()), nil, 0o600),
		os.WriteFile(record, bytes.Replace(nt.Must[[]byte](t)(os.ReadFile(record)), []byte("client-names"), []byte("client-nemas"), 1), 0o600),
	); err != nil {
		t.Fatal(err)
	}
	f.loseMachine(t.TempDir(), flags...)
	_ = f.service.Recreate(nt.Patient(t), stores["behind"], func(ctx context.Context, _ *catalog.Store) error {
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
