package main

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/server/history/historypb"
)

const momentUsage = `a revision, a time (14:02, "yesterday 14:02", 2026-11-26T18:00:00Z), or how long ago (2h, 1d)`

// clockSkew is how far in the future a moment may be. The times that "keelson history" prints come from the server's clock.
const clockSkew = time.Minute

// parseMoment parses a revision, a time, or a duration before now. A time without a zone is in the zone of now.
func parseMoment(text string, now time.Time) (*historypb.Moment, error) {
	text = strings.Join(strings.Fields(text), " ")
	if rev, err := strconv.ParseInt(text, 10, 64); err == nil && rev > 0 {
		return atRevision(rev), nil
	}
	if ago, ok := parseAgo(text); ok {
		return at(now.Add(-ago)), nil
	}
	t, err := parseTime(text, now)
	switch {
	case errors.Is(err, errNoTime):
		return nil, fmt.Errorf("%q is not a moment: give %s", text, momentUsage)
	case err != nil:
		return nil, err
	case time.UnixMilli(t.UnixMilli()).IsZero(): // a backup would take it for its newest moment
		return nil, fmt.Errorf("%q is what programs print for a time that is not set: give %s", text, momentUsage)
	case t.After(now.Add(clockSkew)):
		const layout = time.DateTime + " MST"
		return nil, fmt.Errorf("%s is in the future: it is %s now", t.In(now.Location()).Format(layout), now.Format(layout))
	}
	return at(t), nil
}

const backupMomentUsage = "latest, " + momentUsage

// parseBackupMoment is like parseMoment, but also takes "latest": the newest moment of the backup.
func parseBackupMoment(text string, now time.Time) (archive.Moment, error) {
	if isLatest(text) {
		return archive.Moment{}, nil
	}
	m, err := parseMoment(text, now)
	return backupMoment(m), err
}

func isLatest(text string) bool { return strings.EqualFold(strings.TrimSpace(text), "latest") }

// setBackupMoment returns the function that parses a flag's value into *to.
func setBackupMoment(to *archive.Moment) func(string) error {
	return func(text string) (err error) {
		*to, err = parseBackupMoment(text, time.Now())
		return err
	}
}

// backupMoment converts a moment. nil stands for the newest one.
func backupMoment(m *historypb.Moment) archive.Moment {
	if t, ok := m.GetAt().(*historypb.Moment_UnixMs); ok {
		return archive.Moment{Time: time.UnixMilli(t.UnixMs)}
	}
	return archive.Moment{Revision: m.GetRevision()}
}

// formatPoint formats a moment of a backup. Its revision and its time can each be typed as a moment.
func formatPoint(pt archive.Point) string { return pt.String() }

// parseAgo parses "2h", "2 hours ago" or "now".
func parseAgo(text string) (ago time.Duration, ok bool) {
	text = strings.Join(strings.Fields(text), " ")
	ago, err := units.ParseDuration(strings.TrimSuffix(text, " ago"))
	return ago, err == nil && ago > 0 || text == "now"
}

// echoMoment prints the time that a flag was understood as. It prints nothing for a revision.
func (p *program) echoMoment(flag string, m *historypb.Moment) {
	if t, ok := m.GetAt().(*historypb.Moment_UnixMs); ok {
		fmt.Fprintf(p.stderr, "%s is %s (%s).\n", flag, formatTime(t.UnixMs), time.UnixMilli(t.UnixMs).Format("Mon 2 Jan 15:04:05 MST"))
	}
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
	_, ok := parseAgo(text)
	return ok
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
