package main

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/server/history/historypb"
)

const momentUsage = "a revision, a time (2026-11-26T18:00:00Z, or 2026-11-26 18:00:00 in this machine's time zone), or how long ago (2h)"

// parseMoment parses a revision, a time, or a duration before now.
func parseMoment(text string, now time.Time) (*historypb.Moment, error) {
	if rev, err := strconv.ParseInt(text, 10, 64); err == nil && rev > 0 {
		return atRevision(rev), nil
	}
	if ago, err := time.ParseDuration(text); err == nil && ago > 0 {
		return at(now.Add(-ago)), nil
	}
	if t, err := time.Parse(time.RFC3339, text); err == nil {
		return at(t), nil
	}
	for _, layout := range []string{time.DateTime, "2006-01-02T15:04:05", "2006-01-02 15:04", time.DateOnly} {
		if t, err := time.ParseInLocation(layout, text, time.Local); err == nil {
			return at(t), nil
		}
	}
	return nil, fmt.Errorf("%q is not a moment: give %s", text, momentUsage)
}

func at(t time.Time) *historypb.Moment {
	return &historypb.Moment{At: &historypb.Moment_UnixMs{UnixMs: t.UnixMilli()}}
}

func atRevision(rev int64) *historypb.Moment {
	return &historypb.Moment{At: &historypb.Moment_Revision{Revision: rev}}
}

// setMoment returns the function that parses a flag's value into *to.
func setMoment(to **historypb.Moment) func(string) error {
	return func(text string) (err error) {
		*to, err = parseMoment(text, time.Now())
		return err
	}
}

// isAgo reports whether text is a duration, such as "2h" for two hours ago. A duration selects a different moment at each run.
func isAgo(text string) bool {
	_, err := time.ParseDuration(text)
	return err == nil
}

// prefixes holds the key ranges of a flag that may be given more than once.
type prefixes []*historypb.Range

func (p *prefixes) add(prefix string) error {
	if prefix == "" {
		return errors.New("it must not be empty")
	}
	*p = append(*p, prefixRange(prefix))
	return nil
}

// prefixRange returns the range of all keys with the prefix.
func prefixRange(prefix string) *historypb.Range {
	return &historypb.Range{Key: []byte(cmp.Or(prefix, "\x00")), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
}

// formatTime formats a log timestamp, given in Unix milliseconds.
func formatTime(ms int64) string {
	if ms == 0 {
		return "time unknown"
	}
	return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z")
}

func compactedAt(rev int64) string {
	if rev <= 0 {
		return "never compacted"
	}
	return fmt.Sprintf("compact revision %d", rev)
}
