package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/verify"
)

const (
	valuesRemain = "not every value can be repaired. Give a backup that has it with --from. Or put or delete its key again, and compact"
	onlyValues   = "In a --datastore only values can be repaired. Recover the database with the tools of PostgreSQL, or restore a backup:\n  keelson restore --from SOURCE --datastore URL --datastore-name NEW"
)

// Datastore is like Run for a log in Postgres. It ignores o.DataDir and o.WALDir. It repairs only the values that the source has, each proven
// by its row's checksum. That loses nothing, so the servers may go on. If other values remain damaged, it repairs what it can and fails.
func Datastore(ctx context.Context, where config.Options, o Options) (r Report, _ error) {
	sum, bad, err := examine(ctx, where)
	if errors.Is(err, drivers.ErrCorrupt) {
		return r, fmt.Errorf("%s. %s", withoutAdvice(err), onlyValues)
	}
	r.Store = sum
	r.Sound = err == nil && len(bad) == 0
	if err != nil || r.Sound {
		return r, err
	}
	from, err := o.openSource(ctx, sum.Compact)
	if err != nil {
		return r, err
	}
	values, err := valuesFrom(ctx, from, bad)
	if err != nil {
		return r, fmt.Errorf("read the %s: %w", o.noun(), err)
	}
	schema := datastore.SchemaOf(&where, datastore.Tuning{}, discard)
	if !o.Apply {
		schema = schema.ReadOnly()
	}
	mended, err := schema.Mend(ctx, values)
	if err != nil {
		return r, err
	}
	for _, c := range slices.SortedFunc(maps.Values(bad), func(a, b mvcc.Event) int { return cmp.Compare(a.Position, b.Position) }) {
		item := Item{Outcome: Damaged, Key: c.Key, Revision: c.Main, Text: fmt.Sprintf("the value of revision %d is damaged", c.Main)}
		if _, ok := slices.BinarySearch(mended, c.Position); ok {
			item.Outcome, item.Text = Mended, fmt.Sprintf("the value of revision %d is taken from the %s", c.Main, o.noun())
		}
		r.Items = append(r.Items, item)
	}
	if len(mended) < len(bad) {
		return r, errors.New(valuesRemain)
	}
	if !o.Apply {
		return r, nil
	}
	if r.Store, bad, err = examine(ctx, where); err == nil && len(bad) > 0 {
		err = errors.New("values are still damaged after the repair: examine the disk of the database")
	}
	r.Applied = err == nil
	return r, err
}

// examine checks a log in Postgres, and returns the puts with a damaged value. Without such puts, any finding is ErrCorrupt.
func examine(ctx context.Context, where config.Options) (sum verify.Summary, bad map[revision]mvcc.Event, _ error) {
	log, err := datastore.Open(ctx, where, discard, true)
	if err != nil {
		return sum, nil, err
	}
	defer log.Close()
	sum, fault := walk(ctx, log)
	if fault == nil || sum.Findings == 0 {
		return sum, nil, fault
	}
	bad = map[revision]mvcc.Event{}
	err = log.Scan(ctx, drivers.ScanOptions{Values: true, Damaged: true}, func(entries []drivers.Entry) error {
		for i := range entries {
			if r, _ := mvcc.Decode(&entries[i]); entries[i].Damaged && len(r.Changes) > 0 {
				bad[revision{r.Changes[0].Main, r.Changes[0].Sub}] = r.Changes[0]
			}
		}
		return nil
	})
	if err == nil && len(bad) == 0 {
		err = fmt.Errorf("%w: %w", drivers.ErrCorrupt, fault)
	}
	return sum, bad, err
}

// valuesFrom returns the values that a source has for the given puts, by position. It closes the state, which may be nil.
func valuesFrom(ctx context.Context, from *source.State, puts map[revision]mvcc.Event) (map[int64][]byte, error) {
	values := map[int64][]byte{}
	if from == nil {
		return values, nil
	}
	defer from.Close()
	for row, err := range from.Rows(ctx) {
		if err != nil {
			return nil, err
		}
		var kv mvccpb.KeyValue
		if c, ok := puts[revision{row.Main, int32(row.Sub)}]; ok && proto.Unmarshal(row.KeyValue, &kv) == nil && string(kv.Key) == c.Key {
			values[c.Position] = kv.Value
		}
	}
	return values, nil
}
