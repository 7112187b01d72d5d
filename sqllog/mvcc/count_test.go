package mvcc

import (
	"fmt"
	"math/rand/v2"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
)

// Count skips the subtrees that have not changed. It must agree with Scan while nodes are split, merged and loaded in bulk.
func TestCountAtOldRevisions(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 3))
	key := func(n int) []byte { return fmt.Appendf(nil, "%04d", n) }
	ix, loader := NewIndex(), NewLoader()
	for step := range 6000 {
		n := r.IntN(4000)
		var request any = &pb.PutRequest{Key: key(n)}
		switch {
		case step%200 == 199:
			request = &pb.CompactionRequest{Revision: ix.Rev - 20}
		case r.IntN(10) == 0:
			request = &pb.DeleteRangeRequest{Key: key(n), RangeEnd: key(n + 1 + step/4000*60)}
		}
		b, results := Evaluate(ix, Env{}, []any{request})
		if results[0].Err != nil {
			t.Fatal(results[0].Err)
		}
		end := drivers.End{Position: ix.End.Position + int64(len(b.Entries()))}
		if step%200 == 199 {
			b.TakeSuperseded(end.Position)
		}
		ix = b.Index(end)
		const restart = 3100
		if step <= restart {
			if err := loader.Load(b.Entries()); err != nil {
				t.Fatal(err)
			}
		}
		if step == restart {
			ix = loader.Finish(end)
		}
		rev, want := max(ix.Rev-r.Int64N(30), ix.Compact, 1), int64(0)
		keys := []Range{Everything, NewRange(key(r.IntN(4000)), key(r.IntN(4000)))}[step%2]
		for range ix.Scan(keys, rev) {
			want++
		}
		if got := ix.Count(keys, rev); got != want {
			t.Fatalf("step %d: %q has %d keys at revision %d of %d, want %d", step, keys, got, rev, ix.Rev, want)
		}
	}
}
