package heal

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/damage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// maxOpens limits the moments that one search opens. The first one usually has all current values.
const maxOpens = 8

// search looks for values in a source. Positions differ between a store and its backup, so it goes by keys and revisions.
// It opens one moment after another and builds no index, so that it needs little of the server's memory.
type search struct {
	// wanted has the store's position of each value. Values leave it when they are taken.
	wanted map[damage.Value]int64
	// offer reports whether the store has taken a value.
	offer func(ctx context.Context, position int64, value []byte) (bool, error)
}

// run returns an error only if values remain that an unreadable part of the source may have.
func (s *search) run(ctx context.Context, from *source.Source) (failed error) {
	opens := 0
	for _, span := range from.Spans {
		for i := range slices.Backward(span.Bases) {
			if revision := s.momentIn(span, i); revision > 0 && opens < maxOpens {
				opens++
				failed = cmp.Or(failed, s.read(ctx, from, source.Moment{Revision: revision, Timeline: span.Timeline}))
			}
		}
	}
	if len(s.wanted) == 0 {
		return nil
	}
	return failed
}

// momentIn returns the revision up to which the log after one base is worth reading, or 0. A value is in the log that follows the last
// base before it, and in each later base until it is superseded. Of those bases the newest and the oldest are tried.
func (s *search) momentIn(span source.Span, i int) (revision int64) {
	base, last := span.Bases[i], span.Last.Revision
	newest := i == len(span.Bases)-1
	if !newest {
		last = span.Bases[i+1] - 1
	}
	for v := range s.wanted {
		inLog := base <= v.Revision && v.Revision <= last
		mayBeInBase := v.Revision <= last && (newest || i == 0)
		if inLog || mayBeInBase {
			revision = max(revision, base, v.Revision)
		}
	}
	return revision
}

// read offers the wanted values that the log of one moment has.
func (s *search) read(ctx context.Context, from *source.Source, at source.Moment) error {
	state, err := from.Open(ctx, at)
	if err != nil {
		return err
	}
	defer state.Close()
	state.NoSpill()
	log, err := state.Log(ctx)
	if err != nil {
		return err
	}
	var names []damage.Value
	var versions []*mvcc.Version
	unread := log.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i := range entries {
			record, err := mvcc.Decode(&entries[i])
			if err != nil {
				return err
			}
			for _, c := range record.Changes {
				if name := (damage.Value{Key: c.Key, Revision: c.Main}); s.wanted[name] != 0 && !c.Tombstone() {
					names = append(names, name)
					versions = append(versions, new(c.Version))
				}
			}
		}
		return nil
	})
	return errors.Join(unread, state.Values(ctx, versions, func(i int, value []byte) error {
		taken, err := s.offer(ctx, s.wanted[names[i]], value)
		if taken {
			delete(s.wanted, names[i])
		}
		return err
	}))
}
