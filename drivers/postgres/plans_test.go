package postgres

import (
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// A plan that was made for a tiny table must not be used for a large one.
func TestPlansFollowGrowth(t *testing.T) {
	ctx, r := t.Context(), newStreamRig(t, place(t), route{})
	c, err := r.acquire(ctx, laneQuick)
	assert.OK(t, err)
	defer c.Release()
	assert.OK(t, run(ctx, c.pg(), r.q("ALTER TABLE {schema}.log SET (autovacuum_enabled = false); ANALYZE {schema}.log")))
	check := r.checkStatement(r.cache.ownEnd())
	readsAll := func() bool {
		r.setUpSession(ctx, c)
		for range 6 { // Postgres keeps a plan after five runs
			assert.OK(t, query(ctx, c.pg(), check, nil))
		}
		plan, err := queryRow(ctx, c.pg(), "EXPLAIN (FORMAT YAML) EXECUTE "+sessionOf(c.pg()).names[check.sql]+"(1)")
		assert.OK(t, err)
		return strings.Contains(plan[0], "Seq Scan")
	}
	assert.Equal(t, readsAll(), true)
	large := r.batches(1)[0]
	large.Entries = slices.Repeat(large.Entries, largeLog/4)
	assert.OK(t, r.Append(ctx, r.cache.ownEnd(), large))
	assert.Equal(t, readsAll(), false)
}
