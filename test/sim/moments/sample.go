package moments

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// samples is how many revisions are chosen at random. The spans share them.
const samples = 24

// checkSample compares a sample of revisions and times with the model.
func (c *checker) checkSample(ctx context.Context) error {
	random := rand.New(rand.NewPCG(c.Seed, 0))
	for _, span := range c.spans {
		first, last := max(span.First.Revision, c.Model.First()), span.Last.Revision
		if first > last {
			continue
		}
		revisions := []int64{first, last}
		for range max(samples/len(c.spans), 1) {
			revisions = append(revisions, first+random.Int64N(last-first+1))
		}
		slices.Sort(revisions)
		for _, rev := range slices.Compact(revisions) {
			if err := errors.Join(c.checkRevision(ctx, span, rev), c.checkTime(ctx, span, rev)); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c *checker) checkRevision(ctx context.Context, span source.Span, rev int64) error {
	state, err := c.from.Open(ctx, source.Moment{Revision: rev, Timeline: span.Timeline})
	if err != nil {
		return fmt.Errorf("open revision %d of timeline %s: %w", rev, span.Timeline, err)
	}
	defer state.Close()
	if state.At.Revision != rev {
		return fmt.Errorf("%w: revision %d opens as %s", errDiffers, rev, state.At)
	}
	return c.compare(ctx, state)
}

// checkTime opens the time by which a revision was committed. It may stand for a later revision that was under way.
func (c *checker) checkTime(ctx context.Context, span source.Span, rev int64) error {
	if !c.TrueClocks || rev == c.Model.First() {
		return nil
	}
	_, at := c.Model.Committed(rev)
	if at.Before(span.First.Time) || at.After(span.Last.Time) {
		return nil
	}
	state, err := c.from.Open(ctx, source.Moment{Time: at, Timeline: span.Timeline})
	if err != nil {
		return fmt.Errorf("%w: open %v: %w", errWrongTime, at, err)
	}
	defer state.Close()
	got := state.At.Revision
	if got < rev || got > c.Model.Last() {
		return fmt.Errorf("%w: %v opens as %s, but revision %d was committed by then", errWrongTime, at, state.At, rev)
	}
	if notBefore, _ := c.Model.Committed(got); notBefore.UnixMilli() > at.UnixMilli() {
		return fmt.Errorf("%w: %v opens as %s, which began at %v", errWrongTime, at, state.At, notBefore)
	}
	c.Reached("a moment by its time")
	return c.compare(ctx, state)
}

// compare returns errDiffers unless a state has exactly the model's keys at its revision.
func (c *checker) compare(ctx context.Context, state *source.State) error {
	state.NoSpill()
	left := maps.Clone(c.Model.State(state.At.Revision))
	err := state.Live(ctx, func(key string, v *mvcc.Version, value []byte) error {
		got := &mvccpb.KeyValue{Key: []byte(key), Value: value, CreateRevision: v.Create, ModRevision: v.Main, Version: v.Count, Lease: v.Lease}
		if !proto.Equal(got, left[key]) {
			return fmt.Errorf("%w: it has {%.300v}, want {%.300v}", errDiffers, got, left[key])
		}
		delete(left, key)
		return nil
	})
	if err == nil && len(left) > 0 {
		err = fmt.Errorf("%w: it lacks the keys %q", errDiffers, slices.Sorted(maps.Keys(left)))
	}
	if err != nil {
		return fmt.Errorf("%s of timeline %s: %w", state.At, state.Timeline, err)
	}
	return nil
}
