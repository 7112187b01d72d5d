package display

import (
	"fmt"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/server/quota"
)

// Time formats a log timestamp, given in Unix milliseconds.
func Time(ms int64) string {
	if ms == 0 {
		return "time unknown"
	}
	return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z")
}

// CompactedAt describes a compact revision.
func CompactedAt(rev int64) string {
	if rev <= 0 {
		return "never compacted"
	}
	return fmt.Sprintf("compact revision %d", rev)
}

// Bytes formats a size as etcdutl does: 10 B, 1.5 kB, 23 MB.
func Bytes(n int64) string {
	if n < 0 {
		return fmt.Sprintf("%d B", n)
	}
	return humanize.Bytes(uint64(n))
}

// Rows is a unit for a meter.
func Rows(n int64) string { return human.Count(n, "row") }

// Keys is a unit for a meter.
func Keys(n int64) string { return human.Count(n, "key") }

// Count is a meter's unit for steps of several kinds.
func Count(n int64) string { return fmt.Sprint(n) }

// RaisedLine says that a store has a raised revision.
func RaisedLine(revision int64) string {
	return fmt.Sprintf("The store is at revision %d, and compacted there. So watching clients will relist.", revision)
}

// DescribeAge says how old the moment of a restore is.
func DescribeAge(t time.Time) string {
	switch age := time.Since(t).Round(time.Second); {
	case t.IsZero():
		return "The age of that moment is unknown: only the name of a scheduled snapshot has a time. Later writes are not in the new store."
	case age < 0:
		return fmt.Sprintf("That moment is %v in the future: this clock or the server's is wrong.", -age)
	default:
		return fmt.Sprintf("That moment is %v old. Later writes are not in the new store.", age)
	}
}

// Point formats a moment of a source. Its revision and its time can each be typed as a moment.
func Point(at source.Point) string {
	if at.Time.IsZero() {
		return fmt.Sprint("revision ", at.Revision)
	}
	return at.String()
}

// TimeOrNull returns a time for JSON.
func TimeOrNull(t time.Time) *time.Time {
	if t.IsZero() {
		return nil
	}
	return new(t.UTC())
}

// QuotaName names the keys of a quota in a sentence.
func QuotaName(l *quotapb.QuotaLimits) string {
	if l.Exact {
		return fmt.Sprintf("the exact key %q", l.Prefix)
	}
	if l.Each {
		return fmt.Sprintf("each child of %q", l.Prefix)
	}
	return fmt.Sprintf("%q", l.Prefix)
}

// LimitFlags returns the flags that set these limits.
func LimitFlags(l *quotapb.QuotaLimits) string {
	var all []string
	if l.Bytes > 0 {
		all = append(all, "--bytes "+quota.Size(l.Bytes))
	}
	if l.Keys > 0 {
		all = append(all, fmt.Sprint("--keys ", l.Keys))
	}
	if l.WriteRate > 0 {
		all = append(all, "--write-rate "+quota.Size(l.WriteRate)+"/s")
	}
	return strings.Join(all, " ")
}

// LimitsJSON has the limits of a quota. A limit of 0 means no limit.
type LimitsJSON struct {
	Prefix    string `json:"prefix"`
	Base64    []byte `json:"prefix_base64,omitempty"`
	Bytes     int64  `json:"bytes"`
	Keys      int64  `json:"keys"`
	WriteRate int64  `json:"write_rate"`
	Each      bool   `json:"each"`
	Exact     bool   `json:"exact,omitempty"`
}

// LimitsAsJSON returns nil for nil.
func LimitsAsJSON(l *quotapb.QuotaLimits) *LimitsJSON {
	if l == nil {
		return nil
	}
	return &LimitsJSON{string(l.Prefix), human.BinaryKey(l.Prefix), l.Bytes, l.Keys, l.WriteRate, l.Each, l.Exact}
}
