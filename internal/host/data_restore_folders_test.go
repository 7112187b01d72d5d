package host

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// One customer's store was purged, and another customer has got its name. The host then loses its catalog, and the operator creates the
// store again.
func TestRestoreTellsFoldersApart(t *testing.T) {
	t.Parallel()
	p := newPlace(t)
	flags := []string{"--backup-continuous=100ms", "--backup-to=" + p.path()}
	f := newFixture(t, flags...)
	create := func() (folder string) {
		f.create("red")
		folder = f.Listing().Stores["red"].ID
		nt.AwaitBackup(t, filepath.Join(p.path(), folder), 2)
		return folder
	}
	former := create()
	f.wantSaved()
	f.purge("red")
	f.wantSaved()
	present := create()
	f.wantSaved()
	f.loseMachine(t.TempDir(), flags...)
	create()

	notes := func(r *adminpb.StoreRestoreRequest) []string {
		r.Name, r.DryRun = "red", true
		resp := nt.Must[*adminpb.StoreDataResponse](t)(adminpb.NewStoreDataClient(f.as(f.admins.Client("x"))).Restore(nt.Patient(t), r))
		return resp.Notes
	}
	offer := notes(&adminpb.StoreRestoreRequest{Revision: 1})
	for folder, fate := range map[string]string{former: " (purged", present: " (present"} {
		if !strings.Contains(strings.Join(offer, " "), folder+fate) {
			t.Errorf("%q lacks %q", offer, folder+fate)
		}
		warns := slices.ContainsFunc(notes(&adminpb.StoreRestoreRequest{Folder: folder}), func(note string) bool { return strings.Contains(note, "was purged") })
		if warns != (folder == former) {
			t.Errorf("the restore of the folder %s%s) warns of a purge: %t", folder, fate, warns)
		}
	}
}
