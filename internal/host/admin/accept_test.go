package admin

import (
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
)

func createRed(t *testing.T) (*world, *catalog.Entry) {
	w := newWorld(t)
	if _, err := w.Create(t.Context(), &adminpb.StoreCreateRequest{Name: "red", Settings: &adminpb.StoreSettings{ClientNames: []string{"red"}}}); err != nil {
		t.Fatal(err)
	}
	return w, w.listing.Stores["red"]
}

// The catalog has lost the resumption of a deleted store, and a restore.
func TestHeldStoreDoesNotExpire(t *testing.T) {
	now := time.Now()
	long := now.Add(-10 * catalog.KeepDeleted)
	e := &catalog.Entry{
		Name: "red", ID: "red", Location: "old", State: catalog.Deleted, DeletedAt: long,
		Retired:  []catalog.Retired{{Location: "older", Since: long}},
		WentBack: &catalog.WentBack{Seen: &catalog.Entry{ID: "red", Location: "new", State: catalog.Active}},
	}
	if aged(e, now) != e {
		t.Error("a held store has expired")
	}
	e = accepted(e, 0, now)
	if aged(e, now.Add(catalog.KeepDeleted/2)) != e || len(aged(e, now.Add(catalog.KeepDeleted)).Retired) != 3 {
		t.Errorf("all three locations must get one more day: %+v", e)
	}
}

func TestLateReportIsIgnored(t *testing.T) {
	w, red := createRed(t)
	note := func(location string, revision int64) bool {
		if err := w.NoteLoss(t.Context(), "red", location, revision); err != nil {
			t.Fatal(err)
		}
		return w.listing.Stores["red"].Held()
	}
	if note("elsewhere", 5) || !note(red.Location, 5) {
		t.Fatal("only the store's own location counts")
	}
	resp, err := w.Accept(t.Context(), &adminpb.StoreRequest{Name: "red"})
	if err != nil {
		t.Fatal(err)
	}
	if note(red.Location, 6) || !note(red.Location, resp.Revision) {
		t.Error("only a loss after the raise counts")
	}
}

func TestRestoreLeavesOtherLostChangesHeld(t *testing.T) {
	_, red := createRed(t)
	seen := *red
	seen.Location, seen.ClientNames = "lost", []string{"successor"}
	red = edited(red)
	red.WentBack, red.Lost = &catalog.WentBack{Seen: &seen}, 5
	red = switched(red, "new", catalog.Active, time.Now())
	if got := lostChanges(red); red.Lost != 0 || red.Serves() || len(got) != 1 {
		t.Errorf("%+v lacks %q", red, got)
	}
}

func TestConditionsOfLoadedStores(t *testing.T) {
	w, red := createRed(t)
	if err := w.NoteLoss(t.Context(), "red", red.Location, 5); err != nil {
		t.Fatal(err)
	}
	w.applied = w.listing
	w.stats = map[string]Stats{"red": {Loaded: true}}
	w.health.Conditions = map[string][]condition.Condition{"red": {{Name: condition.BuriedWrites}, {Name: condition.WritesLost}}}
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(w.Collector())
	families, err := registry.Gather()
	if err != nil || families[0].GetName() != condition.Metric || len(families[0].Metric) != 2 {
		t.Errorf("got %v, %v", families, err)
	}
}

// One command accepts both losses, so the harmless one must not lead to it.
func TestRepeatedChangesAcceptNoLostWrites(t *testing.T) {
	e := &catalog.Entry{Name: "red", ID: "red", Location: "here", State: catalog.Active}
	seen := *e
	e.WentBack = &catalog.WentBack{Seen: &seen}
	if _, sure := Conditions(e)[0].Plan.Sure(); !sure {
		t.Errorf("without lost writes: %v", Conditions(e)[0])
	}
	e.Lost = 5
	if way, sure := Conditions(e)[0].Plan.Sure(); sure {
		t.Errorf("with lost writes: %v", way)
	}
}

func TestNoLossIsAcceptedWhileBackupFails(t *testing.T) {
	for failing, wantAccept := range map[string]bool{"blue": true, "red": false, "": false} {
		here := Health{Conditions: map[string][]condition.Condition{failing: {{Name: condition.CatalogUnsaved, Store: failing}}}}
		lost := here.conditionsOf(&catalog.Entry{Name: "red", Lost: 5})[0]
		if strings.Contains(lost.Plan.String(), "keelson store accept red") != wantAccept {
			t.Errorf("while the backup of %q fails: %v", failing, lost)
		}
	}
}

func TestDeletionIn1970GetsItsDay(t *testing.T) {
	boot, now := time.Unix(20, 0), time.Now()
	e := aged(&catalog.Entry{
		Name: "red", ID: "red", Location: "new", State: catalog.Deleted, DeletedAt: boot,
		Retired: []catalog.Retired{{Location: "old", Since: boot}},
	}, now)
	if e = aged(e, now.Add(catalog.KeepDeleted/2)); len(e.Retired) != 1 || e.Retired[0].Due {
		t.Errorf("data are dropped because the clock was set: %+v", e)
	}
	if e = aged(e, now.Add(catalog.KeepDeleted)); len(e.Retired) != 2 {
		t.Errorf("the data outlast their day: %+v", e)
	}
}
