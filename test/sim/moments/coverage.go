package moments

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/destination"
)

// checkCoverage checks that the backup has every revision that was committed within the retention.
func (c *checker) checkCoverage(ctx context.Context) error {
	ever, err := c.spansEver(ctx)
	if err != nil {
		return err
	}
	first := c.Model.Last()
	for _, span := range ever {
		first = min(first, span.First.Revision)
	}
	for rev := max(first, c.Model.First()+1); rev <= c.Model.Last(); rev++ {
		if covers(c.spans, rev) {
			continue
		}
		notBefore, _ := c.Model.Committed(rev)
		switch age := time.Since(notBefore.Truncate(time.Millisecond)); {
		case !covers(ever, rev) && c.MayHaveGaps:
			c.Reached("a gap")
		case !covers(ever, rev):
			return fmt.Errorf("%w: %d lies in a gap. The spans are %v", errMissing, rev, c.spans)
		case c.KeepFor > 0 && age >= c.KeepFor-c.ClockError:
			c.Reached("expired moments")
		default:
			return fmt.Errorf("%w: %d was removed, and is at most %v old. The spans are %v", errMissing, rev, age, c.spans)
		}
	}
	return nil
}

func covers(spans []source.Span, rev int64) bool {
	return slices.ContainsFunc(spans, func(s source.Span) bool { return s.First.Revision <= rev && rev <= s.Last.Revision })
}

// spansEver returns the spans that the era would have if nothing had been removed. It leaves out a base without a log: its upload may
// have arrived after the server gave it up.
func (c *checker) spansEver(ctx context.Context) (spans []source.Span, _ error) {
	store := c.store
	if place, ok := c.Place.(remembering); ok {
		listed, err := archive.List(ctx, withRemoved{place})
		if err != nil {
			return nil, err
		}
		store = listed.Store(store.ID)
	}
	for _, t := range store.Timelines {
		if c.foreign[t.ID.String()] || isOvertaken(store, t) && c.MayBeginTwice != nil && c.MayBeginTwice() {
			continue
		}
		for _, s := range t.Spans {
			if len(s.Logs) > 0 && s.Last.Revision > c.Model.First() {
				spans = append(spans, source.Span{First: s.First, Last: s.Last})
			}
		}
	}
	return spans, nil
}

// isOvertaken reports whether a later leader has begun the backup too, because the first base of t had not arrived when it listed the place.
func isOvertaken(store *archive.StoreBackup, t *archive.Timeline) bool {
	return slices.ContainsFunc(store.Timelines, func(later *archive.Timeline) bool {
		sameStart := t.Reason == archive.First || t.Reason == archive.Restored && later.Began.Revision == t.Began.Revision
		return later.Reason == t.Reason && sameStart && later.Reached.Revision > t.Reached.Revision
	})
}

// remembering is a place that knows the names and sizes of its removed objects.
type remembering interface {
	destination.Target
	Removed() map[string]int64
}

// withRemoved lists the removed objects too.
type withRemoved struct{ remembering }

func (p withRemoved) ScanObjects(ctx context.Context, prefix string, begin func() destination.Visitor) error {
	visit := begin()
	sizes := map[string]int64{}
	if err := destination.ListObjects(ctx, p.remembering, prefix, func(name string, size int64) { sizes[name] = size }); err != nil {
		return err
	}
	maps.Copy(sizes, p.Removed())
	for _, name := range slices.Sorted(maps.Keys(sizes)) {
		if strings.HasPrefix(name, prefix) {
			visit(name, sizes[name])
		}
	}
	return nil
}
