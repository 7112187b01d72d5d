package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// This file finds out whether a backup keeps up with its server.

const (
	// uploadTime is added to two of the server's intervals for the default of --max-lag. unnotedInterval stands in for an unknown interval.
	uploadTime, unnotedInterval = 10 * time.Second, time.Minute
	// lagListings is how often the place is listed within that time.
	lagListings = 10
)

// awaitUploads waits for the continuous backup to reach the revision that the server had at the comparison. It compares no clocks.
func (c *verifyCommand) awaitUploads(ctx context.Context, p *program, st *archive.Store) error {
	settings, _ := st.Timelines[0].Settings()
	limit := cmp.Or(c.maxLag, 2*cmp.Or(settings.Interval, unnotedInterval)+uploadTime)
	for listed, waited := c.servedAt, false; st.Timelines[0].Reached.Revision < c.served; waited = true {
		if listed.Sub(c.servedAt) >= limit {
			c.behind(fmt.Sprintf("it had revision %d more than %v ago, and the backup still ends at %s", c.served, limit, st.Timelines[0].Reached))
			return nil
		}
		if waited {
			c.out.bar.set(fmt.Sprintf("waiting up to %v for the upload of revision %d", limit, c.served))
			if !wait.Sleep(ctx, min(limit/lagListings, uploadTime)) {
				return ctx.Err()
			}
		}
		listed = time.Now()
		catalog, err := c.source.catalog(ctx, p)
		if err != nil {
			return err
		}
		st = cmp.Or(catalog.Store(st.ID), st)
	}
	return nil
}

// compareSnapshots is for --snapshots-only. The server's last snapshot must have all writes, or be recent.
func (c *verifyCommand) compareSnapshots(ctx context.Context, all []backup.Backup) error {
	conn, status, err := c.client.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	h := status.GetHeader()
	own := slices.DeleteFunc(slices.Clone(all), func(b backup.Backup) bool {
		return b.Cluster != h.GetClusterId() || b.Mark != "" || b.Revision > h.GetRevision()
	})
	if len(own) == 0 {
		c.behind("the place has no snapshot of its present history")
		return nil
	}
	limit := 48 * time.Hour
	if len(own) > 1 {
		limit = time.Minute
	}
	for i, b := range own[1:] {
		limit = max(limit, 2*b.Time.Sub(own[i].Time))
	}
	limit = cmp.Or(c.maxLag, limit.Round(time.Second))
	c.result.Server = "recent"
	if last := own[len(own)-1]; last.Revision < h.GetRevision() && time.Since(last.Time).Abs() > limit {
		c.behind(fmt.Sprintf("it is at revision %d, and its last snapshot %s is not of the last %v", h.GetRevision(), last.Name(), limit))
	}
	return nil
}

func (c *verifyCommand) behind(text string) {
	c.result.Server = "ahead"
	c.out.print(comparison{Outcome: c.result.Server, Text: text}, "server: "+text)
}
