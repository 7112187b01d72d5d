package loss

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

type database struct {
	*memory.Database
	t *testing.T
}

func (d database) index() *mvcc.Index {
	return must(sqllog.Open(d.t.Context(), sqllog.Options{Log: d.Open(), Logger: slog.New(slog.DiscardHandler)})).Index()
}

// do commits each request, and returns what a server has seen then.
func (d database) do(requests ...any) Seen {
	for _, r := range requests {
		ix := d.index()
		b, results := mvcc.Evaluate(ix, mvcc.Env{NewGeneration: lineage.NewID, BeginGeneration: true}, []any{r})
		must(0, errors.Join(results[0].Err, d.Open().Append(d.t.Context(), ix.End, newBatch(b.Entries(), b.Stamp))))
	}
	return SeenIn(d.index())
}

func (d database) markIfLost(seen Seen) int64 {
	return must(NewDetector(d.Open(), seen).MarkIfLost(d.t.Context()))
}

var (
	put   = &pb.PutRequest{Key: []byte("k")}
	grant = &pb.LeaseGrantRequest{ID: 1, TTL: 10}
)

func TestMarkIfLost(t *testing.T) {
	for name, c := range map[string]struct {
		lost, since []any
		want        int64
	}{
		"nothing is lost":             {since: []any{put}},
		"the log is shorter":          {lost: []any{put, put}, want: 4},
		"the log is as long":          {lost: []any{put}, since: []any{put}, want: 3},
		"the log is longer":           {lost: []any{put}, since: []any{put, put}, want: 3},
		"only a lease is lost":        {lost: []any{grant}, want: 2},
		"a raise is lost":             {lost: []any{&mvcc.Bump{By: 5e9}}, want: 5e9 + 2},
		"the log was raised too low":  {lost: []any{put, put}, since: []any{&mvcc.Bump{By: 2}}, want: 4},
		"the log was raised above it": {lost: []any{put, put}, since: []any{&mvcc.Bump{By: 3}}},
	} {
		t.Run(name, func(t *testing.T) {
			d := database{memory.NewDatabase(), t}
			kept, seen := d.do(put), d.do(c.lost...)
			must(0, d.Rewind(kept.End.Position))
			d.do(c.since...)
			got, end := d.markIfLost(seen), d.Bounds().End
			if got != c.want || Marked(d.index().Alarms()) != c.want || d.markIfLost(Seen{}) != c.want || d.markIfLost(seen) != c.want {
				t.Fatalf("got %d and the alarms %v, want %d", got, d.index().Alarms(), c.want)
			}
			previewed := must(Preview(t.Context(), d.Open(), time.Time{}))
			if d.Bounds().End != end {
				t.Error("a preview or a second look has appended")
			}
			a, ix := must(Accept(t.Context(), d.Open(), 0, time.Time{})), d.index()
			if a != previewed {
				t.Errorf("got %+v after the preview %+v", a, previewed)
			}
			if c.want == 0 && (a.Revision != 0 || ix.End != end) || c.want > 0 && (ix.Rev < c.want+lineage.RestoreDistance || ix.Compact != ix.Rev) {
				t.Errorf("%+v: revision %d, compacted at %d", a, ix.Rev, ix.Compact)
			}
			if d.markIfLost(seen) != 0 || Check(d.index().Alarms()) != nil {
				t.Error("the loss is back after it was accepted")
			}
		})
	}
}

func TestAcceptTakesTheHighestMarkAndLeavesOtherAlarms(t *testing.T) {
	d := database{memory.NewDatabase(), t}
	kept, low, high := d.do(put), d.do(put), d.do(&mvcc.Bump{By: 5e9})
	must(0, d.Rewind(kept.End.Position))
	d.do(&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_CORRUPT, MemberID: 7})
	if err := Check(d.index().Alarms()); err != nil {
		t.Fatalf("an ordinary alarm: %v", err)
	}
	d.markIfLost(low)
	d.markIfLost(high)
	if a := must(Accept(t.Context(), d.Open(), 0, time.Time{})); a.Revision != high.Revision+lineage.RestoreDistance || len(d.index().Alarms()) != 1 {
		t.Errorf("%+v, alarms %v", a, d.index().Alarms())
	}
}

// A server that starts on the new primary raises the revision on suspicion. One that knows of the loss must still report it.
func TestSuspicionSettlesNoLoss(t *testing.T) {
	d := database{memory.NewDatabase(), t}
	kept, lost := d.do(&mvcc.Home{Name: 1, Raise: 100}, put), d.do(put)
	must(0, d.Rewind(kept.End.Position))
	if d.do(&mvcc.Home{Name: 2, Raise: 100}); d.index().Rev != 102 {
		t.Fatalf("the revision is %d, want one raise", d.index().Rev)
	}
	if got := d.markIfLost(lost); got != lost.Revision {
		t.Fatalf("the mark is %d, want %d", got, lost.Revision)
	}
	must(Accept(t.Context(), d.Open(), 0, time.Time{}))
	if d.do(&mvcc.Home{Name: 3, Raise: 100}, &mvcc.Home{Name: 4, Raise: 100}); d.markIfLost(lost) != 0 {
		t.Error("later suspicions have brought back a loss that was accepted")
	}
}

func TestStandbyKeepsItsRevision(t *testing.T) {
	d := database{memory.NewDatabase(), t}
	copied := func(revision int64) *mvcc.Mirror {
		change := mvcc.Event{Key: "k", Version: mvcc.Version{Main: revision, Create: 2, Count: revision - 1}}
		return &mvcc.Mirror{Expect: d.index().Standby(), After: revision - 1, Changes: []mvcc.Event{change}}
	}
	copying, following := mvcc.Standby{Phase: mvcc.Copying}, mvcc.Standby{Phase: mvcc.Following}
	d.do(&mvcc.Mirror{Next: &copying}, &mvcc.Mirror{Expect: copying, Next: &following})
	kept := d.do(copied(2))
	lost := d.do(copied(3))
	must(0, d.Rewind(kept.End.Position))
	d.markIfLost(lost)
	want := Accepted{Kept: 2, Seen: 3, Revision: 2, Standby: true}
	if a := must(Accept(t.Context(), d.Open(), 0, time.Time{})); a != want || d.index().Rev != 2 || len(d.index().Alarms()) > 0 {
		t.Errorf("%+v at revision %d, with the alarms %v; want %+v", a, d.index().Rev, d.index().Alarms(), want)
	}
	if revision := d.markIfLost(lost); revision != 0 {
		t.Errorf("a server that has seen the lost write marks the log again, with revision %d", revision)
	}

	// The next loss counts, although it takes only an attempt at a cutover and no revision.
	record := d.index().Standby()
	cutting, owner := record, record
	cutting.Phase, cutting.Attempt, owner.Phase, owner.Attempt = mvcc.Cutting, 1, mvcc.Owner, 1
	kept = d.do(copied(3), &mvcc.Mirror{Expect: record, Next: &cutting})
	lost = d.do(&mvcc.Mirror{Expect: cutting, Next: &owner})
	must(0, d.Rewind(kept.End.Position))
	record.Attempt = 1
	d.do(&mvcc.Mirror{Expect: cutting, Next: &record}) // a server that knows of no loss gives the attempt up
	if d.markIfLost(lost) == 0 {
		t.Fatal("the loss of the cutover is not marked")
	}
	must(Accept(t.Context(), d.Open(), 0, time.Time{}))
	if revision := d.markIfLost(lost); revision != 0 || d.index().Standby().Diverged == "" {
		t.Errorf("the mark has revision %d, and the record is %+v; want no mark, and a stopped copy", revision, d.index().Standby())
	}
}

func TestEmptyLogIsNotMarked(t *testing.T) {
	d := database{memory.NewDatabase(), t}
	seen := d.do(put)
	must(0, d.Rewind(0))
	if _, err := NewDetector(d.Open(), seen).MarkIfLost(t.Context()); !errors.Is(err, errEmpty) || d.Bounds().End != (drivers.End{}) {
		t.Errorf("got %v, and the log ends at %v", err, d.Bounds().End)
	}
}

func TestAwaitRenewsTheMark(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		d := database{memory.NewDatabase(), t}
		kept, seen := d.do(put), d.do(put)
		must(0, d.Rewind(kept.End.Position))
		steps := []func(){
			func() { d.do(markRequest(pb.AlarmRequest_DEACTIVATE, 3)) },
			func() { must(0, d.Rewind(kept.End.Position)) },
			func() { must(Accept(context.Background(), d.Open(), 0, time.Time{})) },
		}
		err := NewDetector(d.Open(), seen).Await(t.Context(), func(revision int64, err error) {
			if revision != 3 || Marked(d.index().Alarms()) != 3 {
				t.Fatalf("with %d steps left: %d, %v", len(steps), revision, err)
			}
			steps[0]()
			steps = steps[1:]
		})
		if !errors.Is(err, ErrSettled) || len(steps) > 0 {
			t.Errorf("got %v with %d steps left", err, len(steps))
		}
	})
}
