package mvcc

import (
	"fmt"
	"runtime"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// Nearly all that a delete allocates stays in memory until its commit is published. So these bytes set the peak of a large delete.
// The test must not be parallel: it counts the allocations of the whole process.
func TestMemoryOfADelete(t *testing.T) {
	const keys, bytesPerKey = 10_000, 350
	var puts []any
	for i := range keys {
		puts = append(puts, &pb.PutRequest{Key: fmt.Appendf(nil, "/registry/pods/default/pod-%08d", i)})
	}
	b, _ := Evaluate(NewIndex(), Env{}, puts)
	ix := b.Index(newTestLog().append(b.Entries()))

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	b, _ = Evaluate(ix, Env{}, []any{&pb.DeleteRangeRequest{Key: []byte("/"), RangeEnd: []byte("0")}})
	runtime.ReadMemStats(&after)
	assert.Equal(t, len(b.Events()), keys)
	if got := (after.TotalAlloc - before.TotalAlloc) / keys; got > bytesPerKey {
		t.Errorf("the delete allocated %d bytes for each key, want at most %d", got, bytesPerKey)
	}
}
