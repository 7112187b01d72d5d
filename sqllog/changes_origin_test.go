package sqllog

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestChangesOfAnEarlierVersion checks that a lease's end is found in a log whose deletes do not record their cause.
func TestChangesOfAnEarlierVersion(t *testing.T) {
	mem := memory.NewDatabase()
	foreign(t, mem, &pb.LeaseGrantRequest{ID: 7}, &pb.LeaseGrantRequest{ID: 8}, &pb.PutRequest{Key: []byte("a"), Lease: 7}, put("b", ""))
	log := mem.Open()
	bounds, err := log.ReadIndex(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	err = log.Append(t.Context(), bounds.End, &drivers.Batch{ID: drivers.BatchID{1}, Time: time.Now(), Entries: []drivers.Entry{
		{Kind: mvcc.KindDelete, Meta: []byte{4, 0, 1, 0, 1, 'a'}}, {Kind: mvcc.KindLeaseRevoked, Meta: []byte{7}},
		{Kind: mvcc.KindDelete, Meta: []byte{5, 0, 1, 0, 1, 'b'}}, {Kind: mvcc.KindLeaseRevoked, Meta: []byte{8}},
	}})
	if err != nil {
		t.Fatal(err)
	}
	s := start(t, mem)
	e, err := s.Extent(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	var got []Change
	err = s.Changes(t.Context(), e, Wanted{Keys: mvcc.Everything, From: 4}, func(changes []Change) error {
		got = append(got, changes...)
		return nil
	})
	if err != nil || len(got) != 2 || got[0].Cause != (mvcc.Cause{Reason: mvcc.LeaseEndedToo, Lease: 7}) || got[1].Cause != (mvcc.Cause{}) {
		t.Errorf("got %+v, %v, want the end of lease 7 for a, and no cause for b", got, err)
	}
}

func TestChangesFolded(t *testing.T) {
	s := start(t, memory.NewDatabase())
	for _, key := range []string{"a", "b", "c", "d", "e"} {
		s.must(put(key, ""))
	}
	s.must(&pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
	e, err := s.Extent(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for fold, want := range map[int]int{0: 3, 2: 1, 3: 1, 4: 3} {
		var got []Change
		err := s.Changes(t.Context(), e, Wanted{Keys: mvcc.Range{Start: "b", End: "e"}, From: 7, Fold: fold}, func(changes []Change) error {
			got = append(got, changes...)
			return nil
		})
		if err != nil || len(got) != want || got[0].Key != "b" || want == 1 && (got[0].Folded != 3 || got[0].LastKey != "d") {
			t.Errorf("Fold %d: got %+v, %v, want %d changes for the keys b to d", fold, got, err, want)
		}
	}
}
