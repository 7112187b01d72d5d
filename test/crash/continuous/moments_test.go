package continuous

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

var (
	rounds  = flag.Int("rounds", 1, "how often TestMoments goes through all outages")
	moments = flag.Int("moments", 50, "how many moments TestMoments opens for each round")
)

// stretch is the number of acknowledged puts between two steps of a drill.
const stretch = 100

// A fault is something that happens to the servers while the bucket has an outage.
type fault struct {
	name string
	do   func(*drill, *server)
}

var faults = []fault{
	{"killed", (*drill).kill},
	{"stopped until another ships", (*drill).stop},
	{"paused until another ships", (*drill).pause},
	{"killed with all others", (*drill).killAll},
	{"left alone", func(*drill, *server) {}},
}

// TestMoments checks that "keelson at" serves exactly what the clients saw, whatever happened to the servers and the bucket.
// The servers share a Postgres. The simulator does the same for SQLite.
func TestMoments(t *testing.T) {
	t.Parallel()
	for i, name := range []string{"plain", "encrypted"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBucket(t)
			if name == "encrypted" {
				b.encrypted(t)
			}
			rng := rand.New(rand.NewPCG(testseed.For(t), uint64(i)))
			d := &drill{t: t, rng: rng, bucket: b, store: twoOnPostgres(t, b), record: newRecord()}
			d.run()
			d.judge()
		})
	}
}

func twoOnPostgres(t *testing.T, b *bucket, flags ...string) (s store) {
	t.Helper()
	flags = append(slices.Clone(flags), "--datastore="+pg.Run(t, pg.Options{}).URL("postgres"))
	for _, name := range []string{"one", "two"} {
		o := options(t, b, flags...)
		o.Name = name
		s = append(s, start(t, o)...)
	}
	return s
}

// drill is one run of TestMoments.
type drill struct {
	t      *testing.T
	rng    *rand.Rand
	bucket *bucket
	store  store
	record *record

	began, ended time.Time // of the load
	last         int64
	edges        []int64 // the revisions at which a fault or an outage began or ended
	merged       bool
}

func (d *drill) run() {
	t, r := d.t, d.record
	reader := newReader(t, d.bucket.readerFlags())
	reader.awaitSafe(t, 1)
	finish := r.follow(t, d.store)
	stop := r.load(t, d.store, d.rng.Uint64())
	r.progress(t, 1)
	d.began = time.Now()
	outages := []outage{works, refuses, hangs, delays, losesAnswer}
	for range *rounds {
		order := d.rng.Perm(len(faults))
		for i, j := range d.rng.Perm(len(outages)) {
			d.step(outages[j], faults[order[i]])
		}
	}
	eventually(t, "a merge", func(context.Context) error {
		if d.inspect(); !d.merged {
			return fmt.Errorf("no merge after %d changes of the bucket", d.bucket.count(&d.bucket.changes))
		}
		return nil
	})
	await.Until(t, "a lease to expire", r.expired)
	d.ended = time.Now()
	r.progress(t, stretch)
	stop()
	d.record.revokeShort(t, d.store[0])
	d.last = finish()
	reader.awaitSafe(t, d.last)
	d.inspect()
	for _, srv := range d.store {
		assert.OK(t, srv.Kill())
	}
}

// step lets a fault strike the server that ships, during an outage. The clients write and compact before and after the fault.
func (d *drill) step(o outage, f fault) {
	t, r := d.t, d.record
	r.progress(t, stretch)
	srv := d.store.shipper(t)
	t.Logf("revision %d: the bucket %s, and %s is %s", r.position(), o, srv.Endpoint, f.name)
	d.edge()
	d.bucket.fail(t, o)
	d.churn()
	d.inspect()
	f.do(d, srv)
	d.edge()
	d.churn()
	d.bucket.set(works)
	d.edge()
	if o == delays {
		// The late changes meet a chain that has gone on without them.
		newReader(t, d.bucket.readerFlags()).awaitSafe(t, r.position())
		d.bucket.deliver(t)
	}
}

func (d *drill) edge() { d.edges = append(d.edges, d.record.position()) }

// churn overwrites values and compacts them away, so that only the backup's hold keeps them in the log.
func (d *drill) churn() {
	d.record.progress(d.t, stretch)
	ctx, cancel := context.WithTimeout(d.t.Context(), requestTimeout)
	defer cancel()
	_ = d.record.compact(ctx, d.store[d.rng.IntN(len(d.store))]) // a client may have compacted as far
}

// inspect reads the counters, which a kill would reset.
func (d *drill) inspect() {
	d.merged = d.merged || d.store.sum(d.t, `uploaded_bytes_total{kind="merge"}`) > 0
	if gaps := d.store.sum(d.t, "gaps_total"); gaps > 0 {
		d.t.Fatalf("the servers count %v gaps by revision %d, far from the quota", gaps, d.record.position())
	}
}

func (d *drill) kill(srv *server) {
	assert.OK(d.t, srv.Kill())
	assert.OK(d.t, srv.Start(d.t.Context()))
}

func (d *drill) killAll(*server) {
	for _, srv := range d.store {
		assert.OK(d.t, srv.Kill())
	}
	d.store.each(d.t, func(srv *server) error { return srv.Start(d.t.Context()) })
}

// takeOver waits until another server ships, and has got writes to ship.
func (d *drill) takeOver(from *server) {
	d.bucket.set(works)
	d.store.without(from).shipper(d.t)
	d.record.progress(d.t, stretch/10)
}

func (d *drill) stop(srv *server) {
	d.bucket.set(works) // a stop would wait for the bucket
	assert.OK(d.t, srv.Stop())
	d.takeOver(srv)
	assert.OK(d.t, srv.Start(d.t.Context()))
}

// pause leaves a server behind that still believes that it ships.
func (d *drill) pause(srv *server) {
	assert.OK(d.t, srv.Pause())
	d.takeOver(srv)
	assert.OK(d.t, srv.Resume())
}

// judge compares the backup with the record. No server runs any more.
func (d *drill) judge() {
	t, r := d.t, d.record
	assert.OK(t, r.checkWrites())
	fromBucket, fromCopy := newReader(t, d.bucket.readerFlags()), newReader(t, d.bucket.copyFlags())
	spans := fromBucket.spans(t)
	if len(spans) != 1 || spans[0].first != 1 || spans[0].last < d.last {
		t.Fatalf("the backup has the spans %v, want one without a gap up to revision %d", spans, d.last)
	}
	first := spans[0].first
	if _, err := fromBucket.run(t.Context(), "backup", "verify"); err != nil {
		t.Error(err)
	}
	total := *moments * *rounds
	revisions := slices.DeleteFunc(append([]int64{first, d.last}, d.edges...), func(rev int64) bool { return rev < first })
	for len(revisions) < total-total/5 {
		revisions = append(revisions, first+d.rng.Int64N(d.last-first+1))
	}
	for i, rev := range revisions {
		from := fromCopy // much cheaper
		if i%5 == 1 {
			from = fromBucket
		}
		assert.OK(t, from.prove(t.Context(), r, rev))
	}
	for range total / 5 {
		at := d.began.Add(time.Duration(d.rng.Float64() * float64(d.ended.Sub(d.began)))).Truncate(time.Millisecond)
		got, err := fromCopy.at(t.Context(), at.UTC().Format(time.RFC3339Nano))
		assert.OK(t, err)
		if low, high := r.between(at); got.revision < low || got.revision > high {
			t.Fatalf("keelson at %v serves revision %d, and the clients saw one from %d to %d", at, got.revision, low, high)
		}
		assert.OK(t, r.check(got))
	}
	d.restore(fromBucket)
	t.Logf("%d moments by revision and %d by time are right, of %d revisions and %d leases", len(revisions), total/5, d.last, len(r.leases))
}

// restore checks that "keelson restore" brings back the last state, at a higher revision.
func (d *drill) restore(from *reader) {
	t := d.t
	o := launch.Options{Binary: from.binary, Dir: t.TempDir()}
	_, err := from.run(t.Context(), "restore", "--data-dir="+filepath.Join(o.Dir, "data"))
	assert.OK(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	got, err := read(ctx, start(t, o)[0].Endpoint)
	assert.OK(t, err)
	if got.revision <= d.last {
		t.Fatalf("the restored store has revision %d, want more than %d", got.revision, d.last)
	}
	got.revision = d.last
	assert.OK(t, d.record.check(got))
}
