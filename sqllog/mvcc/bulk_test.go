package mvcc

import (
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestLargeEntriesWithoutKeysAreFreedWithTheirSize(t *testing.T) {
	long := func(n int) string { return strings.Repeat("x", n) }
	grant := &pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &authpb.Permission{Key: []byte(long(5000))}}
	for name, c := range map[string]struct {
		requests    []any
		least, most int64
	}{
		"a plain barrier":        {[]any{&Barrier{}}, 0, 0},
		"a small barrier":        {[]any{&Barrier{Room: minBulk - 1}}, 0, 0},
		"the smallest large one": {[]any{&Barrier{Room: minBulk}}, minBulk, minBulk},
		"an inventory":           {[]any{&Inventory{Text: long(3000)}, &Inventory{Text: long(9000)}}, 3002, 3002},
		"the record of trust":    {[]any{&SwapTrust{New: long(4000)}, &SwapTrust{Old: long(4000), New: "short"}}, 4001, 4001},
		"a role":                 {[]any{&pb.AuthRoleAddRequest{Name: "r"}, grant, &pb.AuthRoleDeleteRequest{Role: "r"}}, 5000, 5100},
		"the middle one of three": {[]any{
			&Inventory{Of: ScheduledBackup, Text: long(1000)}, &Inventory{Text: long(2000)}, &SwapTrust{New: long(4000)}, &Inventory{Text: "short"},
		}, 2002, 2002},
		"a key": {[]any{putValue(long(1000), long(1000))}, 0, 0},
	} {
		t.Run(name, func(t *testing.T) {
			s := storeAfter(t, c.requests...)
			loaded := s.log.load(t)
			assert.Equal(t, len(loaded.bulks), len(s.bulks))
			for _, ix := range []*Index{s.Index, loaded} {
				var size int64
				for _, f := range ix.Edit(false).TakeGarbage() {
					assert.Equal(t, f.Keyless, true)
					size += f.Size
				}
				if size < c.least || size > c.most {
					t.Errorf("%d bytes are freed, want %d to %d", size, c.least, c.most)
				}
			}
		})
	}
}

func TestDroppedBatchLeavesTheSizesAlone(t *testing.T) {
	s := storeAfter(t, &Inventory{Text: strings.Repeat("a", 1000)}, &SwapTrust{New: strings.Repeat("b", 2000)})
	Evaluate(s.Index, Env{}, []any{&Inventory{Text: strings.Repeat("c", 3000)}})
	assert.Equal(t, fmt.Sprint(s.bulks), "[{1 1002} {2 2001}]")
	s.must(t, &Inventory{}, &Barrier{Room: 1000}, putValue("k", strings.Repeat("v", 1000)))
	assert.Equal(t, fmt.Sprint(s.bulks), "[{2 2001}]")
}

func TestTwoBatchesOnOneIndexHaveTheirOwnSizes(t *testing.T) {
	s := storeAfter(t)
	s.bulks = make([]bulk, 0, 8)
	first, _ := Evaluate(s.Index, Env{}, []any{&Inventory{Text: strings.Repeat("a", 1000)}})
	Evaluate(s.Index, Env{}, []any{&Inventory{Text: strings.Repeat("b", 2000)}})
	assert.Equal(t, fmt.Sprint(first.ix.bulks), "[{1 1002}]")
}
