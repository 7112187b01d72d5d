package loss

import (
	"errors"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// putBy commits a put. It returns what a server has seen then.
func (d database) putBy(env mvcc.Env) Seen {
	ix := d.index()
	b, results := mvcc.Evaluate(ix, env, []any{put})
	must(0, errors.Join(results[0].Err, d.Open().Append(d.t.Context(), ix.End, newBatch(b.Entries(), b.Stamp))))
	return SeenIn(d.index())
}

func TestLineageOutlastsAScrub(t *testing.T) {
	running := mvcc.Env{NewGeneration: lineage.NewID}
	started := mvcc.Env{NewGeneration: lineage.NewID, BeginGeneration: true}
	// A server has seen revision 3. next is the writer of the first put after that.
	for name, c := range map[string]struct {
		next                        mvcc.Env
		lost, noPoint, worthReading bool
		want                        int64
	}{
		"the same generation goes on":   {next: running},
		"a new generation":              {next: started, worthReading: true},
		"another history":               {next: started, lost: true, worthReading: true, want: 3},
		"the server knew of no lineage": {next: started, lost: true, noPoint: true},
	} {
		t.Run(name, func(t *testing.T) {
			d := database{memory.NewDatabase(), t}
			kept, seen := d.putBy(started), d.putBy(running)
			if c.lost {
				must(0, d.Rewind(kept.End.Position))
			}
			if c.noPoint {
				seen.Point = lineage.Point{}
			}
			next, last := d.putBy(c.next), d.putBy(running)
			d.do(&pb.CompactionRequest{Revision: last.Revision})
			must(0, d.Open().Scrub(t.Context(), []int64{next.End.Position}))

			if must(Lacks(t.Context(), d.Open(), seen.End)) || last.Revision <= seen.Revision {
				t.Fatal("the batch or the revision shows a loss, so the test proves nothing")
			}
			if got := must(seen.MayBeLost(t.Context(), d.Open())); got != c.worthReading {
				t.Errorf("MayBeLost() = %t, want %t", got, c.worthReading)
			}
			before := SeenIn(d.index()).Point
			if got := d.markIfLost(seen); got != c.want || Marked(d.index().Alarms()) != c.want {
				t.Errorf("got %d and the alarms %v, want %d", got, d.index().Alarms(), c.want)
			}
			if after := SeenIn(d.index()).Point; after != before || !after.Known {
				t.Errorf("the detector has changed the point from %+v to %+v", before, after)
			}
			must(Accept(t.Context(), d.Open(), 0, time.Time{}))
			if d.markIfLost(seen) != 0 || d.index().Lineage().Judge(before) != lineage.Has {
				t.Errorf("after Accept the alarms are %v, and the lineage is %+v", d.index().Alarms(), d.index().Lineage())
			}
		})
	}
}
