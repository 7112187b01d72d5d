package continuous

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// While the bucket is away, the log is kept for it. Near the quota the server gives that up, so that writes go on.
func TestGapNearTheQuota(t *testing.T) {
	t.Parallel()
	const (
		quota = 32 << 20
		size  = 64 << 10
		batch = 16
	)
	b, r := newBucket(t), newRecord()
	s, reader := alone(t, b, fmt.Sprint("--quota-backend-bytes=", quota)), newReader(t, b.readerFlags())
	reader.awaitSafe(t, 1)
	r.follow(t, s)
	before := r.fill(t, s[0], batch, size)
	reader.awaitSafe(t, before)

	b.set(refuses)
	churn := func(n, size int) {
		r.fill(t, s[0], n, size)
		assert.OK(t, r.compact(t.Context(), s[0]))
	}
	for range quota / (batch * size) {
		churn(batch, size)
		status, err := pb.NewMaintenanceClient(s[0].conn).Status(t.Context(), &pb.StatusRequest{})
		assert.OK(t, err)
		if status.DbSizeInUse > quota*85/100 {
			break
		}
	}
	// Even a full store gives the bucket a minute to come back.
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for deadline := time.Now().Add(time.Minute + await.Limit); s.sum(t, "gaps_total") == 0; <-tick.C {
		if time.Now().After(deadline) {
			t.Fatal("the server still keeps the log for the bucket")
		}
		churn(1, 10)
	}
	for range 2 * quota / (batch * size) {
		churn(batch, size)
	}
	b.set(works)
	reader.awaitSafe(t, r.position())
	last := r.fill(t, s[0], batch, size)
	reader.awaitSafe(t, last)

	spans := reader.spans(t)
	if len(spans) != 2 || spans[1].first != 1 || spans[1].last != before || spans[0].first <= before+1 || spans[0].last != last {
		t.Fatalf("the backup has the spans %v, want one from 1 to %d, a gap, and one up to %d", spans, before, last)
	}
	after := spans[0].first
	for _, rev := range []int64{before, after, last} {
		assert.OK(t, reader.prove(t.Context(), r, rev))
	}
	for _, rev := range []int64{before + 1, (before + after) / 2, after - 1} {
		err := reader.prove(t.Context(), r, rev)
		if !errors.Is(err, errRefused) || !mentions(err, before) || !mentions(err, after) {
			t.Errorf("revision %d is in the gap: got %v, want a refusal that names %d and %d", rev, err, before, after)
		}
	}
}

func mentions(err error, rev int64) bool {
	return regexp.MustCompile(`revision ` + strconv.FormatInt(rev, 10) + `\b`).MatchString(err.Error())
}

// Two copies of one data directory ship to one place. Both say so, and both histories stay whole.
func TestTwoOwners(t *testing.T) {
	t.Parallel()
	b, common := newBucket(t), newRecord()
	original, reader := options(t, b), newReader(t, b.readerFlags())
	one := start(t, original)
	reader.awaitSafe(t, 1)
	finish := common.follow(t, one)
	parted := common.fill(t, one[0], 10, 100)
	finish()
	assert.OK(t, one[0].Stop())

	copied := options(t, b)
	assert.OK(t, os.CopyFS(filepath.Join(copied.Dir, "data"), os.DirFS(filepath.Join(original.Dir, "data"))))
	assert.OK(t, one[0].Start(t.Context()))
	both := []store{one, start(t, copied)}
	records := []*record{common.fork(parted), common.fork(parted)}
	for i, s := range both {
		s.revision(t) // a read waits for the start's listing, at which the other's first write would raise the revision
		records[i].follow(t, s)
	}
	eventually(t, "both servers to notice the other", func(ctx context.Context) (unaware error) {
		for i, s := range both {
			records[i].fill(t, s[0], 1+i, 100)
			if rival, err := s[0].metric(ctx, "rival"); rival == 0 {
				unaware = fmt.Errorf("server %d has not (%v)", i, err)
			} else if log, err := os.ReadFile(s[0].Log); !rivalLine.Match(log) { // the line comes after the metric
				unaware = fmt.Errorf("the log of server %d does not mention the other server (%v)", i, err)
			}
		}
		return unaware
	})
	for i, s := range both {
		records[i].fill(t, s[0], 10, 100)
	}
	for _, s := range both {
		assert.OK(t, s[0].Stop())
	}

	assert.OK(t, reader.prove(t.Context(), common, parted))
	for i, r := range records {
		if err := reader.find(t, r); err != nil {
			t.Errorf("no timeline has the last state of server %d: %v", i, err)
		}
	}
	// No moment mixes the two histories.
	for _, span := range reader.spans(t) {
		for _, rev := range []int64{span.first, (span.first + span.last) / 2, span.last} {
			got, err := reader.at(t.Context(), strconv.FormatInt(rev, 10), "--timeline="+span.timeline)
			assert.OK(t, err)
			if one, other := records[0].check(got), records[1].check(got); one != nil && other != nil {
				t.Errorf("timeline %s has a state of neither server: %v; %v", span.timeline, one, other)
			}
		}
	}
}

var rivalLine = regexp.MustCompile(`another server writes a diverged copy`)

// find returns nil if some timeline has the last revision of a record.
func (r *reader) find(t *testing.T, want *record) error {
	t.Helper()
	var errs []error
	for _, span := range r.spans(t) {
		errs = append(errs, r.prove(t.Context(), want, want.position(), "--timeline="+span.timeline))
	}
	if slices.Contains(errs, nil) {
		return nil
	}
	return errors.Join(errs...)
}

// A failover to a standby that lags uses revisions again. The backup keeps both histories apart, and prefers the later one.
func TestPostgresGoesBack(t *testing.T) {
	t.Parallel()
	b, lost := newBucket(t), newRecord()
	primary := pg.Run(t, pg.Options{})
	s, reader := alone(t, b, "--datastore="+primary.URL("postgres")), newReader(t, b.readerFlags())
	reader.awaitSafe(t, 1)
	finish := lost.follow(t, s)
	parted := lost.fill(t, s[0], 10, 100)

	standby, err := primary.Standby(t.Context())
	assert.OK(t, err)
	t.Cleanup(func() { _ = standby.Close() })
	assert.OK(t, standby.Promote(t.Context()))
	reader.awaitSafe(t, lost.fill(t, s[0], 30, 100))
	finish()
	assert.OK(t, s[0].Kill())

	assert.OK(t, s[0].StartWith(t.Context(), append(s[0].flags, "--datastore="+standby.URL("postgres"))...))
	kept := lost.fork(parted)
	if kept.watched = s.revision(t); kept.watched <= lost.position() {
		t.Fatalf("the new primary serves revision %d, and clients have seen %d", kept.watched, lost.position())
	}
	kept.follow(t, s)
	last := kept.fill(t, s[0], 10, 100)
	eventually(t, "a second timeline", func(ctx context.Context) error { return reader.prove(ctx, kept, last) })

	spans := reader.spans(t)
	if len(spans) != 2 || spans[0].timeline == spans[1].timeline {
		t.Fatalf("the backup has the spans %v, want two timelines", spans)
	}
	assert.OK(t, reader.prove(t.Context(), lost, lost.position(), "--timeline="+spans[1].timeline))
	assert.OK(t, reader.prove(t.Context(), lost, parted-1))
	newest, err := reader.at(t.Context(), "latest")
	assert.OK(t, err)
	if err := kept.check(newest); err != nil || newest.revision != last {
		t.Errorf("the newest moment has revision %d, want %d of the new primary (%v)", newest.revision, last, err)
	}
}
