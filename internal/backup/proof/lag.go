package proof

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/base/walltime"
)

// This file finds out whether a backup keeps up with its server.

const (
	// uploadTime is added to two of the server's intervals for the default of --max-lag. unnotedInterval stands in for an unknown interval.
	uploadTime, unnotedInterval = 10 * time.Second, time.Minute
	// lagListings is how often the place is listed within that time.
	lagListings = 10
	// A snapshot may be as old as two of the longest pause between the others, and at least minSnapshotLag. A single one has no such pause.
	minSnapshotLag, onlySnapshotLag = time.Minute, 48 * time.Hour
)

// awaitUploads waits for the continuous backup to reach the server's present revision, and returns its newest listing. If that takes too
// long, lag says so. It compares no clocks.
func (c *prover) awaitUploads(ctx context.Context, st *archive.StoreBackup) (_ *archive.StoreBackup, lag string, _ error) {
	if c.Timeline != "" { // the server may write another one
		return st, "", nil
	}
	conn, status, err := c.Connect(ctx)
	if err != nil {
		return st, "", err
	}
	conn.Close() // its login may expire during the wait
	served, began := status.GetHeader().GetRevision(), time.Now()
	settings, _ := st.Timelines[0].Settings()
	limit := cmp.Or(c.MaxLag, 2*cmp.Or(settings.Interval, unnotedInterval)+uploadTime)
	for listed, waited := began, false; st.Timelines[0].Reached.Revision < served; waited = true {
		if listed.Sub(began) >= limit {
			return st, fmt.Sprintf("it had revision %d more than %v ago, and the backup still ends at %s", served, limit, st.Timelines[0].Reached), nil
		}
		if waited {
			c.Observer.Status(fmt.Sprintf("waiting up to %v for the upload of revision %d", limit, served))
			if !wait.Sleep(ctx, min(limit/lagListings, uploadTime)) {
				return st, "", ctx.Err()
			}
		}
		listed = time.Now()
		catalog, err := archive.List(ctx, c.Place)
		if err != nil {
			return st, "", err
		}
		st = cmp.Or(catalog.Store(st.ID), st)
	}
	return st, "", nil
}

// compareSnapshots is for --snapshots-only. The server's last snapshot must have all writes, or be recent.
func (c *prover) compareSnapshots(ctx context.Context, all []backup.Backup) error {
	conn, status, err := c.Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	h := status.GetHeader()
	own := slices.DeleteFunc(slices.Clone(all), func(b backup.Backup) bool {
		return b.Cluster != h.GetClusterId() || b.Mark != "" || b.Revision > h.GetRevision()
	})
	if len(own) == 0 {
		c.behind("the destination has no snapshot of its current history")
		return nil
	}
	var limit time.Duration
	for i, b := range own[1:] {
		if !walltime.Undated(own[i].Time.UnixMilli(), b.Time.UnixMilli()) {
			limit = max(limit, minSnapshotLag, 2*b.Time.Sub(own[i].Time))
		}
	}
	limit = cmp.Or(c.MaxLag, limit.Round(time.Second), onlySnapshotLag)
	c.result.Server = Recent
	if last := own[len(own)-1]; last.Revision < h.GetRevision() && c.Machine.Now().Sub(last.Time).Abs() > limit {
		c.behind(fmt.Sprintf("it is at revision %d, and its last snapshot %s is not of the last %v", h.GetRevision(), last.Name(), limit))
	}
	return nil
}

func (c *prover) behind(text string) {
	c.result.Server = Ahead
	c.Observer.Compared(Comparison{Outcome: Ahead, Text: text})
}
