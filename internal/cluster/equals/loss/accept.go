package loss

import (
	"context"
	"errors"
	"log/slog"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// acceptAttempts bounds the conflicts with other servers. Those of a marked log hardly append.
const acceptAttempts = 5

// Accepted is the result of Accept.
type Accepted struct {
	// Kept is the revision that the log had. Seen is the highest that clients are known to have seen, or 0 if nothing was lost.
	Kept, Seen int64
	// Revision is the new revision, or 0 if nothing was changed.
	Revision int64
	// Standby is set if the store is a copy. Its revision stays, because a copy makes no revision of its own.
	Standby bool
}

// Accept settles the loss of a log. It raises the revision, compacts there and removes the marks in one batch, so that a crash cannot leave
// an unmarked log at the old revision.
//
// seen is a lost revision that the caller knows of by other means, or 0. Without that and without a mark, Accept changes nothing.
func Accept(ctx context.Context, log drivers.Log, seen int64, now time.Time) (a Accepted, err error) {
	for range acceptAttempts {
		if a, err = accept(ctx, log, seen, now); !errors.Is(err, drivers.ErrConflict) {
			break
		}
	}
	return a, err
}

// Preview returns what Accept would return for the log's own marks. It only reads.
func Preview(ctx context.Context, log drivers.Log, now time.Time) (Accepted, error) {
	store, err := sqllog.Open(ctx, sqllog.Options{Log: log, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return Accepted{}, err
	}
	defer store.Close()
	return plan(store.Index(), 0, now), nil
}

func plan(ix *mvcc.Index, seen int64, now time.Time) Accepted {
	a := Accepted{Kept: ix.Rev, Seen: max(seen, Marked(ix.Alarms())), Standby: ix.Standby().Active()}
	switch {
	case a.Seen > 0 && a.Standby:
		a.Revision = a.Kept
	case a.Seen > 0:
		a.Revision = headroom.First(headroom.Restored, max(a.Kept, a.Seen), now)
	}
	return a
}

func accept(ctx context.Context, log drivers.Log, seen int64, now time.Time) (Accepted, error) {
	store, err := sqllog.Open(ctx, sqllog.Options{Log: log, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return Accepted{}, err
	}
	defer store.Close()
	ix := store.Index()
	a := plan(ix, seen, now)
	if a.Seen == 0 {
		return a, nil
	}
	var requests []any
	for _, alarm := range ix.Alarms() {
		if revision := markOf(alarm); revision > 0 {
			requests = append(requests, markRequest(pb.AlarmRequest_DEACTIVATE, revision))
		}
	}
	requests = append(requests, &mvcc.Bump{By: max(a.Revision, a.Kept+1, a.Seen+1) - ix.Rev}) // a standby only notes that revision
	if db, ok := log.(interface {
		Home(context.Context) (int64, error)
	}); ok { // or the next start would raise again
		name, err := db.Home(ctx)
		if err != nil {
			return Accepted{}, err
		}
		requests = append(requests, &mvcc.Home{Name: name})
	}
	env := mvcc.Env{Corrupt: func(*mvcc.Index) bool { return false }, NewGeneration: lineage.NewID}
	for range requests {
		env.Callers = append(env.Callers, mvcc.ServerItself)
	}
	b, results := mvcc.Evaluate(ix, env, requests)
	for _, r := range results {
		if r.Err != nil {
			return Accepted{}, r.Err
		}
	}
	return a, log.Append(ctx, ix.End, newBatch(b.Entries(), b.Stamp))
}
