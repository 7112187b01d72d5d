package host

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestCommandsOnFullDisk(t *testing.T) {
	f, ctx := newFixture(t), nt.Patient(t)
	red, green, blue := f.create("red"), f.create("green"), f.create("blue")
	fill := func() { // the catalog's next new file gets ENOSPC
		if err := os.Symlink("/dev/full", filepath.Join(f.dir, "data/catalog/draft")); err != nil {
			t.Fatal(err)
		}
	}
	fill()
	f.must(f.stores.Suspend(ctx, &adminpb.StoreRequest{Name: "red"}))
	fill()
	f.must(f.stores.Delete(ctx, &adminpb.StoreDeleteRequest{Name: "green", Purge: true}))
	fill()
	f.must(f.stores.Set(ctx, &adminpb.StoreSetRequest{Name: "blue", Settings: &adminpb.StoreSettings{Quota: 5e6}, Fields: []string{"quota"}}))
	f.stop()
	f.start()
	f.wantOwner(red, "")
	f.wantOwner(green, "")
	f.wantOwner(blue, "blue")
	if e := f.Listing().Stores["blue"]; e.Quota != 5e6 || e.OneCopyDamaged {
		t.Errorf("the entry is %+v, want a sound one with the new quota", e)
	}
}
