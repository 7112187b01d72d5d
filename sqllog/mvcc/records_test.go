package mvcc

import (
	"fmt"
	"math"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// These tests cover the records that barriers hold. Each must survive a restart, and only the newest may stay in the log.

func TestRestIsReplacedAndRemoved(t *testing.T) {
	s := storeAfter(t)
	for _, c := range []struct {
		request Rest
		want    string
		entries int
	}{
		{Rest{Upto: 5}, "<nil>", 0},
		{Rest{Since: 10, Upto: 5, Left: map[int64]int64{1: 100, 2: 200}}, "&{10 5 map[1:100 2:200]}", 1},
		{Rest{Since: 11, Upto: 4}, "&{10 5 map[1:100 2:200]}", 0},
		{Rest{Since: 12, Upto: 5}, "&{12 5 map[]}", 1},
		{Rest{Since: 13, Upto: 6}, "&{13 6 map[]}", 1},
		{Rest{Upto: 5}, "&{13 6 map[]}", 0},
		{Rest{Upto: 7}, "&{13 6 map[]}", 0},
		{Rest{Upto: 6}, "<nil>", 1},
	} {
		assert.Equal(t, s.ask(&c.request).Entries, c.entries)
		assert.Equal(t, fmt.Sprint(s.Rest()), c.want)
		assert.Equal(t, fmt.Sprint(s.restarted(t).Rest()), c.want)
		assert.Equal(t, s.barriers(restMeta), int(flag(s.Rest() != nil)))
	}
}

func TestInventoriesAreApart(t *testing.T) {
	s := storeAfter(t, &Inventory{ContinuousBackup, "old"}, &Inventory{ScheduledBackup, "snapshots"}, &Inventory{ContinuousBackup, "new"})
	assert.Equal(t, s.ask(&Inventory{ContinuousBackup, "new"}).Entries, 0)
	ix := s.restarted(t)
	assert.Equal(t, ix.Inventory(ContinuousBackup)+" "+ix.Inventory(ScheduledBackup), "new snapshots")
	assert.Equal(t, s.barriers(inventoryMeta), 2)
	s.must(t, &Inventory{ScheduledBackup, ""})
	assert.Equal(t, s.Inventory(ScheduledBackup), "")
}

func TestSwapTrustNeedsTheOldRecord(t *testing.T) {
	s := storeAfter(t)
	assert.Equal(t, s.ask(&SwapTrust{"", "first"}).Response, true)
	assert.Equal(t, s.ask(&SwapTrust{"", "rival"}).Response, false)
	assert.Equal(t, s.ask(&SwapTrust{"first", "second"}).Response, true)
	assert.Equal(t, s.restarted(t).Trust(), "second")
	assert.Equal(t, s.barriers(trustMeta), 1)
}

// A later release may write barriers that this one does not know.
func TestUnknownBarriersChangeNothing(t *testing.T) {
	for _, meta := range [][]byte{
		{}, {200}, {restMeta}, {restMeta, 2, 2, 2}, {inventoryMeta}, {inventoryMeta, byte(backupKinds), 'x'}, {standbyMeta},
		{standbyMeta, standbyVersion}, {standbyMeta, standbyVersion + 1}, {lineageMeta, 2}, {tallyMeta, 2}, {sizeMeta, 0, 1},
	} {
		log := newTestLog()
		log.append([]drivers.Entry{{Position: 1, Kind: KindBarrier, Meta: meta}})
		ix := log.load(t)
		if ix.Rest() != nil || ix.Trust()+ix.Inventory(0)+ix.Inventory(1) != "" || ix.Standby() != (Standby{}) || ix.descent != (descent{}) ||
			ix.WantedSize() != (WantedSize{}) {
			t.Errorf("the barrier %v has an effect", meta)
		}
	}
}

func TestBumpPassesAnotherHistoryOnce(t *testing.T) {
	s := storeAfter(t, putValue("a", ""))
	assert.Equal(t, s.Raised(), 0)
	for _, c := range []struct {
		bump Bump
		want int64
	}{
		{Bump{By: 10}, 12}, {Bump{By: 10, Above: 11}, 12}, {Bump{By: 10, Above: 12}, 22}, {Bump{By: 10, Above: 100}, 110}, {Bump{By: 1}, 111},
	} {
		s.must(t, &c.bump)
		assert.Equal(t, [3]int64{s.Rev, s.Compact, s.Raised()}, [3]int64{c.want, c.want, c.want})
		assert.Equal(t, s.restarted(t).Raised(), c.want)
	}
	most := math.MaxInt64/4*3 - s.Rev
	assert.Fails(t, s.do(&Bump{}), "cannot be raised")
	assert.Fails(t, s.do(&Bump{By: most + 1}), "cannot be raised")
	s.must(t, &Bump{By: most})
}
