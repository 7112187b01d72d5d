package cutover

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
)

// setting is a flag on which clients depend. If the standby is stricter than the source, requests that work today fail after the cutover.
type setting struct {
	flag string
	// better says what the source does better, and is followed by "than the standby".
	better string
	// of returns nil if the value is unknown.
	of func(*standbypb.Settings) *int64
	// generosity ranks the values. A higher result is better for clients.
	generosity func(int64) float64
	format     func(int64) string
	// strictest is set if the source's strictest member decides for all. Otherwise a client may depend on the most generous one.
	strictest bool
	// slack is the factor by which the standby may be less generous.
	slack float64
}

func higher(n int64) float64 { return float64(n) }

func shorter(ms int64) float64 { return 1 / float64(ms) }

func higherOrNone(n int64) float64 {
	if n <= 0 {
		return math.Inf(1)
	}
	return float64(n)
}

func number(n int64) string { return strconv.FormatInt(n, 10) }

func interval(ms int64) string { return milliseconds(ms).String() }

var settings = []setting{
	{
		flag: "max-request-bytes", better: "accepts larger requests", generosity: higher, format: number,
		of: func(s *standbypb.Settings) *int64 { return s.MaxRequestBytes },
	},
	{
		flag: "max-txn-ops", better: "accepts more operations in a transaction", generosity: higher, format: number,
		of: func(s *standbypb.Settings) *int64 { return s.MaxTxnOps },
	},
	{
		flag: "quota-backend-bytes", better: "has a larger quota", generosity: higherOrNone, strictest: true,
		format: func(n int64) string { return number(cmp.Or(max(n, 0), -1)) }, // the flag takes 0 for its default
		of:     func(s *standbypb.Settings) *int64 { return s.QuotaBytes },
	},
	{
		flag: "max-concurrent-streams", better: "accepts more streams on a connection", generosity: higher, format: number,
		of: func(s *standbypb.Settings) *int64 { return s.MaxConcurrentStreams },
	},
	{
		flag: "grpc-keepalive-min-time", better: "lets clients ping more often", generosity: shorter, format: interval,
		of: func(s *standbypb.Settings) *int64 { return s.KeepaliveMinTimeMs },
	},
	{
		flag: "watch-progress-notify-interval", better: "reports the progress of watches more often", generosity: shorter, format: interval,
		of:    func(s *standbypb.Settings) *int64 { return s.ProgressIntervalMs },
		slack: 1.25, // the source's value may be measured, and servers add up to a tenth to it
	},
}

const compactionFlag = "auto-compaction-retention"

// compareSettings returns a sentence for each setting by which a server would treat clients worse than the source's members do.
// It also says what it could not compare.
func compareSettings(source []*standbypb.Settings, standby []*server) (obstacles, uncompared []string) {
	var known []*server
	for _, s := range standby {
		if s.state.GetSettings() != nil {
			known = append(known, s)
		} else {
			uncompared = append(uncompared, "The settings of the standby's server "+s.name+": it has not told them.")
		}
	}
	var hidden []string
	for _, x := range settings {
		if theirs, ok := x.ofSource(source); ok {
			obstacles = append(obstacles, objections(known, func(own *standbypb.Settings) string { return x.object(theirs, own) })...)
		} else {
			hidden = append(hidden, "--"+x.flag)
		}
	}
	// Only the leader compacts, and it comes first.
	if i := slices.IndexFunc(source, func(s *standbypb.Settings) bool { return s.CompactionPeriodMs != nil }); i >= 0 {
		obstacles = append(obstacles, objections(known, func(own *standbypb.Settings) string { return objectToCompaction(source[i], own) })...)
	} else {
		hidden = append(hidden, "--"+compactionFlag)
	}
	if len(hidden) > 0 {
		uncompared = append(uncompared, strings.Join(hidden, ", ")+": the source does not show a value. "+
			"If its environment or its configuration file has one, give the standby the same.")
	}
	return obstacles, uncompared
}

// objections names the servers with the same objection in one sentence. An objection has %s for their names, or is empty.
func objections(all []*server, object func(*standbypb.Settings) string) (sentences []string) {
	names := map[string][]string{}
	for _, s := range all {
		if text := object(s.state.Settings); text != "" {
			if names[text] = append(names[text], s.name); len(names[text]) == 1 {
				sentences = append(sentences, text)
			}
		}
	}
	for i, text := range sentences {
		sentences[i] = fmt.Sprintf(text, strings.Join(names[text], ", "))
	}
	return sentences
}

func (x setting) ofSource(members []*standbypb.Settings) (_ int64, known bool) {
	var values []int64
	for _, m := range members {
		if v := x.of(m); v != nil {
			values = append(values, *v)
		}
	}
	if len(values) == 0 {
		return 0, false
	}
	order := func(a, b int64) int { return cmp.Compare(x.generosity(a), x.generosity(b)) }
	if x.strictest {
		return slices.MinFunc(values, order), true
	}
	return slices.MaxFunc(values, order), true
}

func (x setting) object(theirs int64, own *standbypb.Settings) string {
	ours := x.of(own)
	if ours == nil || x.generosity(*ours)*cmp.Or(x.slack, 1) >= x.generosity(theirs) {
		return ""
	}
	return fmt.Sprintf("The source %s than the standby. On %%s, set --%s=%s instead of %s, and restart", x.better, x.flag, x.format(theirs), x.format(*ours))
}

// objectToCompaction accepts any compaction if the source has none, because "keelson status" may have asked for one.
// A time and a number of revisions cannot be compared.
func objectToCompaction(theirs, own *standbypb.Settings) string {
	period, revisions := theirs.GetCompactionPeriodMs(), theirs.GetCompactionRevisions()
	ownPeriod, ownRevisions := own.GetCompactionPeriodMs(), own.GetCompactionRevisions()
	remedy := "On %s, set --auto-compaction-mode=periodic --" + compactionFlag + "=" + interval(period)
	if revisions > 0 {
		remedy = "On %s, set --auto-compaction-mode=revision --" + compactionFlag + "=" + number(revisions)
	}
	switch {
	case period == 0 && revisions == 0:
	case ownPeriod == 0 && ownRevisions == 0:
		return "The source compacts its history by itself, and the standby would fill up instead. " + remedy + ", and restart"
	case ownPeriod > 0 && ownPeriod < period, ownRevisions > 0 && ownRevisions < revisions:
		return "The source keeps more history than the standby. " + remedy + ", and restart"
	}
	return ""
}
