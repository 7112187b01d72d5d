package mvcc

import (
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestCountOfAnEmptyStore(t *testing.T) {
	assert.Equal(t, NewIndex().Count(Everything, 1), 0)
}

func TestRangeEndThatExtendsTheKey(t *testing.T) {
	s := storeAfter(t, putValue("a", ""), putValue("a\x00", ""), putValue("aa", ""), putValue("ab", ""))
	for end, want := range map[string]int{"a\x00": 1, "a\x01": 2, "ab": 3} {
		assert.Equal(t, len(s.list(t, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte(end)}).Kvs), want)
	}
}

func TestPutsSkipsTombstones(t *testing.T) {
	s := storeAfter(t, putValue("a", ""), deleteOf("a"), putValue("a", ""), putValue("b", ""), deleteOf("b"), putValue("c", ""))
	want := []string{"a4", "a2", "b5", "c7"}
	for n := 1; n <= len(want); n++ {
		var got []string
		for key, v := range s.Puts() {
			if got = append(got, fmt.Sprint(key, v.Main)); len(got) == n {
				break
			}
		}
		assert.Equal(t, fmt.Sprint(got), fmt.Sprint(want[:n]))
	}
}

func TestTombstoneAtTheCompactRevisionIsNotKept(t *testing.T) {
	s := storeAfter(t, putValue("a", ""), putValue("b", ""), deleteOf("b"), deleteOf("a"), &pb.CompactionRequest{Revision: 4})
	assert.Equal(t, [4]bool{s.Kept("a", 2, 0), s.Kept("b", 3, 0), s.Kept("b", 4, 0), s.Kept("a", 5, 0)}, [4]bool{true, false, false, true})
}

// A watch reads the log from Index.Before on. It must miss nothing, and skip fewer than markEvery revisions.
func TestBeforeIsShortlyBefore(t *testing.T) {
	for _, compaction := range []any{&pb.CompactionRequest{Revision: 2}, &Bump{By: 1000}} {
		s := storeAfter(t, putValue("k", ""), compaction)
		s.must(t, slices.Repeat([]any{putValue("k", "")}, 3*markEvery)...)
		s.Index, _ = pruneAll(s.Index, 100)
		for rev := s.Compact; rev <= s.Rev; rev++ {
			r, err := Decode(new(s.log.entries[s.Before(rev)+1]))
			assert.OK(t, err)
			first := r.Marker
			if len(r.Changes) > 0 {
				first = r.Changes[0].Main
			}
			if first > rev || first <= rev-markEvery {
				t.Fatalf("a read for revision %d begins at revision %d", rev, first)
			}
		}
	}
}
