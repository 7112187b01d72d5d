package mvcc

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

var followingRecord = Standby{Phase: Following, ID: 7, Source: 9}

func newMirrored(t *testing.T, record Standby) *testStore {
	return storeAfter(t, &Mirror{Next: &record})
}

func change(key string, main, create, count int64) Event {
	return Event{Key: key, Version: Version{Main: main, Create: create, Count: count}}
}

// A standby that gets the events and compactions of random requests has the keys of its source, and the same hash.
func TestMirrorEqualsItsSource(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.For(t), 1))
	for range 30 {
		model, sourceLog, source := newModel(), newTestLog(), NewIndex()
		standby := newMirrored(t, followingRecord)
		for range 40 {
			before := source
			source = modelStep(t, r, model, sourceLog, source)
			m := &Mirror{After: before.Rev, Compact: source.Compact}
			for _, e := range sourceLog.sorted() {
				events, err := source.Events(&e, before.Rev+1)
				if err != nil {
					t.Fatal(err)
				}
				for _, event := range events {
					m.Changes = append(m.Changes, *event)
				}
			}
			standby.must(t, m)
			if got, want := logHash(t, standby.Index, standby.log, standby.Rev), logHash(t, source, sourceLog, source.Rev); got != want || standby.Rev != source.Rev {
				t.Fatalf("the standby has the hash %d at revision %d, and the source %d at %d", got, standby.Rev, want, source.Rev)
			}
		}
		if loaded := standby.log.load(t); dump(loaded) != dump(standby.Index) || loaded.Standby() != followingRecord {
			t.Fatalf("the log loads as\n%s\nwant\n%s", dump(loaded), dump(standby.Index))
		}
	}
}

func TestMirrorRefusesWhatDoesNotFit(t *testing.T) {
	cutting := followingRecord
	cutting.Phase = Cutting
	for name, c := range map[string]struct {
		request *Mirror
		want    error
	}{
		"a gap":                        {&Mirror{Changes: []Event{change("b", 4, 4, 1)}}, ErrUnfit},
		"a repeated revision":          {&Mirror{Changes: []Event{change("b", 2, 2, 1)}}, ErrUnfit},
		"a skipped version":            {&Mirror{Changes: []Event{change("a", 3, 2, 3)}}, ErrUnfit},
		"a creation in the past":       {&Mirror{Changes: []Event{change("b", 3, 2, 1)}}, ErrUnfit},
		"a second creation":            {&Mirror{Changes: []Event{change("a", 3, 3, 1)}}, ErrUnfit},
		"an update of an unknown key":  {&Mirror{Changes: []Event{change("b", 3, 2, 2)}}, ErrUnfit},
		"a deletion of an unknown key": {&Mirror{Changes: []Event{change("b", 3, 3, 1), change("c", 4, 0, 0)}}, ErrUnfit},
		"another revision":             {&Mirror{After: 1, Changes: []Event{change("b", 3, 3, 1)}}, ErrOutdated},
		"a part of a copy":             {&Mirror{Expect: Standby{Phase: Copying}, Changes: []Event{change("b", 9, 9, 1)}}, ErrOutdated},
		"another record":               {&Mirror{Expect: cutting, Next: &Standby{Phase: Owner}}, ErrOutdated},
		"a future compaction":          {&Mirror{Compact: 3}, ErrOutdated},
	} {
		standby := newMirrored(t, followingRecord)
		standby.must(t, &Mirror{Changes: []Event{change("a", 2, 2, 1)}})
		end := standby.End
		if err := standby.do(c.request); !errors.Is(err, c.want) || standby.End != end {
			t.Errorf("%s: %v, and the log has moved from %v to %v; want %v", name, err, end, standby.End, c.want)
		}
	}
	used := storeAfter(t)
	used.must(t, &pb.LeaseGrantRequest{ID: 1, TTL: 5})
	if err := used.do(&Mirror{Next: &followingRecord}); !errors.Is(err, ErrOutdated) {
		t.Errorf("a store with a lease becomes a standby: %v", err)
	}
}

func TestStandbyChangesNothingItself(t *testing.T) {
	standby := newMirrored(t, followingRecord)
	standby.must(t, &Mirror{Leases: []Lease{{ID: 1, TTL: 5}}, Changes: []Event{change("a", 2, 2, 1)}})
	expire := &Expire{ID: 1, Entry: standby.Lease(1).Entry()}
	for _, request := range []any{
		putOf("k", 0), deleteOf("a"), &pb.TxnRequest{}, &pb.CompactionRequest{Revision: 2}, &pb.LeaseGrantRequest{ID: 2, TTL: 5},
		&pb.LeaseRevokeRequest{ID: 1}, expire, &Renew{ID: 1}, &Checkpoint{}, &Quota{Prefix: "a", Keys: 1}, &pb.AuthRoleAddRequest{Name: "r"},
	} {
		if err := standby.do(request); !errors.Is(err, ErrStandby) {
			t.Errorf("%T: %v", request, err)
		}
	}
	following := followingRecord
	following.Raised = 102
	if standby.must(t, &Bump{By: 100}); standby.Rev != 2 || standby.Standby() != following {
		t.Errorf("a Bump leads to revision %d and %+v", standby.Rev, standby.Standby())
	}

	cutting, owner := following, following
	cutting.Phase, cutting.Attempt, cutting.PauseMs, owner.Phase = Cutting, 1, 1500, Owner
	standby.must(t, &Mirror{Expect: following, Next: &cutting})
	recovered := &testStore{standby.Index, &testLog{entries: newTestLog().entries, end: standby.End}}
	if recovered.must(t, &Bump{By: 100}); recovered.Standby().Diverged == "" || recovered.Standby().Phase != Cutting {
		t.Errorf("a Bump during a cutover leads to %+v", recovered.Standby())
	}

	standby.must(t, &Mirror{Expect: cutting, Next: &owner}, putOf("k", 0))
	if err := standby.do(expire); !errors.Is(err, ErrLeaseNotFound) || standby.Lease(1) == nil {
		t.Errorf("an expiry from before the cutover: %v", err)
	}
	if err := standby.do(&Mirror{Changes: []Event{change("b", 4, 4, 1)}}); !errors.Is(err, ErrOutdated) {
		t.Errorf("an owner takes a change of its source: %v", err)
	}
	// An older release must be able to open the owner, once the garbage is scrubbed.
	standby.log.scrub(Positions(standby.Edit(false).TakeGarbage()))
	for _, e := range standby.log.sorted() {
		if e.Kind == KindStandby {
			t.Errorf("position %d stays", e.Position)
		}
	}
	if got := standby.log.load(t).Standby(); got != owner {
		t.Errorf("the scrubbed log has %+v", got)
	}
}

func TestFence(t *testing.T) {
	record := Standby{ID: 0xffffffff, Attempt: 3}
	fence := func(action pb.AlarmRequest_AlarmAction, mark uint64) *pb.AlarmRequest {
		return &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_CORRUPT, MemberID: mark}
	}
	// A member of a cluster ignores the CORRUPT alarms of others.
	put := func(ix *Index) error {
		_, results := Evaluate(ix, Env{Corrupt: func(*Index) bool { return false }}, []any{putOf("k", 0)})
		return results[0].Err
	}
	fenced, _ := sequence(t, three(t), fence(pb.AlarmRequest_ACTIVATE, record.Fence()))
	if err := put(fenced); !errors.Is(err, ErrCorrupt) || fenced.Alarmed(int32(pb.AlarmType_CORRUPT)) {
		t.Errorf("a put under a fence: %v", err)
	}
	if other, _ := sequence(t, fenced, fence(pb.AlarmRequest_DEACTIVATE, record.Fence()-1)); !other.Fenced() {
		t.Error("the mark of an earlier attempt lifts the fence")
	}
	if lifted, _ := sequence(t, fenced, fence(pb.AlarmRequest_DEACTIVATE, record.Fence())); put(lifted) != nil {
		t.Error("the fence stays")
	}
	added, results := sequence(t, three(t), &AddMember{Member: &pb.Member{ID: record.Fence(), PeerURLs: []string{"http://x:1"}}}, fence(pb.AlarmRequest_ACTIVATE, record.Fence()))
	if results[0].Err != nil || added.Fenced() {
		t.Errorf("the alarm of a real member with such an ID is a fence, or the member was not added: %v", results[0].Err)
	}
	attempt, own := record.AttemptOf(record.Fence() + 1)
	if _, foreign := (Standby{ID: 1}).AttemptOf(record.Fence()); attempt != 4 || !own || foreign {
		t.Errorf("AttemptOf returns %d, %v, and %v for another standby", attempt, own, foreign)
	}
}

// The stored bytes must not change without a new version.
func TestStandbyFormat(t *testing.T) {
	record := Standby{Phase: Copying, ID: 2, Attempt: 3, PauseMs: 7, Source: 4, Whole: 5, Seen: 6, Raised: 8, Unfenced: true, Diverged: "x"}
	e := record.entry()
	if want := []byte{9, 1, 1, 2, 3, 7, 4, 5, 6, 8, 1, 'x'}; e.Kind != 17 || !slices.Equal(e.Meta, want) {
		t.Errorf("kind %d, meta %v; want 17 and %v", e.Kind, e.Meta, want)
	}
	if got, ok := decodeStandby(e.Meta); !ok || got != record {
		t.Errorf("it decodes as %+v", got)
	}
	e.Meta[1] = 2
	if _, err := Decode(&e); !errors.Is(err, ErrBadEntry) {
		t.Errorf("a later version: %v", err)
	}
}

func TestCopyMaySkipButNotRepeatARevision(t *testing.T) {
	s := newMirrored(t, Standby{Phase: Copying})
	s.must(t, &Mirror{Expect: s.Standby(), Changes: []Event{change("a", 5, 2, 3)}})
	assertIs(t, s.do(&Mirror{Expect: s.Standby(), Changes: []Event{change("b", 5, 5, 1)}}), ErrUnfit)
}

// Deletes share an entry if their keys ascend and their sub revisions are consecutive.
func TestMirroredDeletesShareEntries(t *testing.T) {
	deleted := func(key string, sub int32) Event { return Event{Key: key, Version: Version{Main: 4, Sub: sub}} }
	for _, c := range []struct {
		changes []Event
		entries int
		want    error
	}{
		{[]Event{deleted("a", 0), deleted("b", 1)}, 1, nil},
		{[]Event{deleted("b", 0), deleted("a", 1)}, 2, nil},
		{[]Event{deleted("a", 0), deleted("b", 2)}, 2, nil},
		{[]Event{deleted("a", 0), deleted("a", 1)}, 0, ErrUnfit},
	} {
		s := newMirrored(t, followingRecord)
		s.must(t, &Mirror{Changes: []Event{change("a", 2, 2, 1), change("b", 3, 3, 1)}})
		result := s.ask(&Mirror{Changes: c.changes})
		assertIs(t, result.Err, c.want)
		assert.Equal(t, result.Entries, c.entries)
	}
}
