package host

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

func TestKnownDamageOutlastsRestart(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{}) // in a directory, the Raft log would heal the value
	flag := "--datastore=" + db.URL("postgres")
	f, sound, flipped := newFixture(t, flag), []byte("a sound value"), []byte("a Sound value")
	red := f.create("red")
	for _, value := range [][]byte{sound, []byte("last")} {
		nt.Must[*pb.PutResponse](t)(pb.NewKVClient(f.as(red)).Put(nt.Patient(t), &pb.PutRequest{Key: value[:1], Value: value}))
	}
	location := f.Listing().Stores["red"].Location
	restart := func(from, to []byte) {
		f.stop()
		nt.Must[string](t)(db.Query(t.Context(), fmt.Sprintf("UPDATE %s.log SET value = '%s' WHERE value = '%s'", location, to, from)))
		f.start(flag)
		f.wantOwner(red, "red")
		f.Check(nt.Patient(t))
	}
	restart(sound, flipped)
	if _, err := pb.NewKVClient(f.as(red)).Range(nt.Patient(t), &pb.RangeRequest{Key: sound[:1]}); err == nil {
		t.Fatal("the value is not damaged")
	}
	if restart(flipped, flipped); !hasCondition(f.conditions()["red"], condition.DamagedValue) {
		t.Errorf("after a restart: %+v", f.findings.of(location))
	}
	if restart(flipped, sound); !f.findings.of(location).empty() {
		t.Errorf("after the repair: %+v", f.findings.of(location))
	}
}

func TestDamagedFindingsStopNoHost(t *testing.T) {
	f := newFixture(t)
	red := f.create("red")
	for _, text := range []string{"", "null", `{"` + f.Listing().Stores["red"].Location + `": {"conditions": [{"name": "later"}], "compacted": -9}}`} {
		f.stop()
		if err := os.WriteFile(f.findings.path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		f.start()
		f.wantOwner(red, "red")
		if f.Check(nt.Patient(t)); len(f.conditions()["red"]) > 0 {
			t.Errorf("with %q: %v", text, f.conditions())
		}
	}
}

func TestFindingsOutlastPowerCut(t *testing.T) {
	device, logger := simdisk.New(t.TempDir(), 1), slog.New(slog.DiscardHandler)
	defer device.Close()
	f := openFindings(filepath.Join(device.Dir(), "data"), logger)
	f.set("red", finding{Conditions: []condition.Condition{{Name: condition.DamagedValue}}})
	f.save()
	for range 20 { // each cut loses other changes
		after := t.TempDir()
		device.Image(simdisk.PowerCut, after)
		if openFindings(filepath.Join(after, "data"), logger).of("red").empty() {
			t.Fatal("the finding is lost")
		}
	}
}

func TestFindingsOfRelease06(t *testing.T) {
	const file = `{"red_1": {"compacted": 7, "conditions": [{"name": "storage_failing", "text": "gone", "remedy": "To save it, run",
		"command": ["a2VlbHNvbg=="], "since": "2026-01-02T03:04:05Z", "reason": "ONLY_COPY",
		"plan": [{"steps": [{"action": "run", "target": "save it", "words": ["keelson"], "connects": true}]}]}]}}`
	dir, logger := t.TempDir(), slog.New(slog.DiscardHandler)
	assert.OK(t, os.WriteFile(filepath.Join(dir, "conditions-v1.json"), []byte(file), 0o600))
	want := finding{Compacted: 7, Conditions: []condition.Condition{{
		Name: condition.StorageFailing, Text: "gone", Reason: reason.OnlyCopy,
		Since: time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC), Plan: remedy.Do(remedy.Call("save it", "keelson")),
	}}}
	for _, writer := range []string{"0.6", "this release"} {
		f := openFindings(dir, logger)
		if got := f.of("red_1"); !reflect.DeepEqual(got, want) {
			t.Errorf("from %s: got %#v", writer, got)
		}
		assert.OK(t, f.write(f.all))
	}
}

func TestOnlyProofEndsConditionsOfBackup(t *testing.T) {
	t.Parallel()
	p := newPlace(t)
	flags := []string{"--idle-time=10ms", "--backup-continuous=100ms", "--backup-schedule=@every 1h", "--backup-to=" + p.path()}
	f := newFixture(t, flags...)
	f.create("a")
	e := f.Listing().Stores["a"]
	nt.AwaitBackup(t, filepath.Join(p.path(), e.ID), 2)
	f.stop()
	for _, name := range inBackup {
		f.findings.add(e.Location, condition.Condition{Name: name})
	}
	f.findings.save()
	p.goAway()
	f.start(flags...)
	nt.Must[*adminpb.StoreListResponse](t)(f.stores.List(nt.Patient(t), &adminpb.StoreListRequest{CheckMs: time.Minute.Milliseconds()}))
	for _, name := range inBackup {
		if !hasCondition(f.conditions()["a"], name) {
			t.Errorf("%s has ended while the destination is away", name)
		}
	}
	p.comeBack()
	await.Until(t, "the end of the conditions", func() bool {
		f.Check(t.Context())
		return len(f.conditions()["a"]) == 0
	})
	f.awaitUnloaded("a")
}
