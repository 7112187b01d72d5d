package cutover

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/survey"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
)

// Window is how long a write gives a direct client away.
const Window = 15 * time.Second

const (
	// restartMargin keeps the writes that a server has passed on before its restart out of the window.
	restartMargin = time.Second
	// shortestWindow is waited for, because an empty window would show no client at all.
	shortestWindow = time.Second
	// Streams open and close between the two counts. So a surplus is believed only if it shows in so many looks.
	looks, lookInterval = 5, 300 * time.Millisecond
)

// Clients describes the signs of clients that use the source directly.
type Clients struct {
	// Writes counts the revisions of the last WindowSeconds that no server of the standby has passed on.
	Writes        int64   `json:"writes"`
	WindowSeconds float64 `json:"window_seconds"`
	// Key is an example of what those writes have changed.
	Key string `json:"example_key,omitempty"`
	// Streams counts the source's watch streams that are not the standby's.
	Streams int64 `json:"watch_streams"`
}

func (c Clients) found() bool { return c.Writes > 0 || c.Streams > 0 }

// observation is the result of one search for direct clients.
type observation struct {
	*standbypb.SurveyResponse
	clients Clients
	// doubtful counts the writes that may be the standby's or not.
	doubtful int64
}

// survey looks for obstacles and direct clients, and notes them in the result.
func (r *run) survey(ctx context.Context, inCharge *server) error {
	window, youngest := r.servers.window()
	if window < shortestWindow {
		wait.Sleep(ctx, shortestWindow-window) // if ctx ends, the next call fails
		window = shortestWindow
	}
	seen, err := r.look(ctx, inCharge, &standbypb.SurveyRequest{WindowMs: window.Milliseconds(), Settings: true})
	sourceSettings := seen.GetSettings()
	for i := 1; err == nil && seen.clients.Streams > 0 && i < looks && wait.Sleep(ctx, lookInterval); i++ {
		before := seen.clients
		if seen, err = r.look(ctx, inCharge, &standbypb.SurveyRequest{WindowMs: window.Milliseconds()}); err == nil {
			seen.clients.Streams = min(seen.clients.Streams, before.Streams)
			if before.Writes > seen.clients.Writes { // they have only left the window
				seen.clients.Writes, seen.clients.Key = before.Writes, before.Key
			}
		}
	}
	if err != nil {
		return err
	}
	seen.clients.WindowSeconds = window.Seconds()
	result := r.result
	result.Product, result.Version, result.Members, result.Leases = seen.Product, seen.Version, int(seen.Members), seen.Leases
	result.Clients, result.Absent, result.Uncounted = &seen.clients, r.servers.absent(), nil
	for _, text := range seen.Uncounted {
		result.Uncounted = append(result.Uncounted, sentence("Watch streams at "+text))
	}
	if len(seen.Obstacles) > 0 {
		result.Uncounted = append(result.Uncounted, "Clients that use the source directly: the standby looks for them once there is no obstacle.")
	} else if window < Window {
		result.Uncounted = append(result.Uncounted, fmt.Sprintf("Writes that are more than %s old: the server %s has only just started.",
			seconds(window.Seconds()), youngest.name))
	}
	if seen.doubtful > 0 {
		result.Uncounted = append(result.Uncounted, human.Count(seen.doubtful, "write")+" that may be the standby's: it has passed writes on without getting a response.")
	}
	result.refuse(seen.Obstacles...)
	if lookup := milliseconds(seen.LookupMs); lookup > r.opts.MaxPause {
		result.refuse(fmt.Sprintf("Taking over %s would pause writes for about %v. Allow that with --max-pause", human.Count(seen.Leases, "lease"), lookup))
	}
	if seen.clients.found() || len(result.Absent) > 0 {
		result.ClientsIgnored = r.opts.IgnoreClients
		if !result.ClientsIgnored {
			result.Outcome = Refused
		}
	}
	if len(seen.Obstacles) > 0 {
		return nil // there may be no copy yet, and so no backup
	}
	return r.judgeStandby(ctx, sourceSettings)
}

// window returns the time for which all servers know what they have passed on, and the server that limits it.
func (ss *servers) window() (window time.Duration, youngest *server) {
	window = Window
	for _, s := range ss.all {
		if known := milliseconds(s.state.GetUptimeMs()) - restartMargin; s.state != nil && known < window {
			window, youngest = known, s
		}
	}
	return window, youngest
}

// look asks the source first. The servers' lists then have each write of theirs that the source has shown.
func (r *run) look(ctx context.Context, inCharge *server, request *standbypb.SurveyRequest) (observation, error) {
	bounded, cancel := context.WithTimeout(ctx, r.servers.timeout)
	defer cancel()
	survey, err := inCharge.Survey(bounded, request)
	if err != nil {
		return observation{}, err
	}
	passed := make([]*standbypb.PassedResponse, len(r.servers.all))
	r.servers.each(ctx, func(ctx context.Context, i int, s *server) {
		if s.state != nil {
			passed[i], s.err = s.Passed(ctx, new(standbypb.PassedRequest))
		}
	})
	return compare(survey, passed), nil
}

// compare subtracts what the servers have passed on from what the source has seen. An element of passed may be nil.
func compare(survey *standbypb.SurveyResponse, passed []*standbypb.PassedResponse) observation {
	ours, unknown, streams := map[int64]bool{}, int64(0), survey.Streams
	for _, p := range passed {
		for _, revision := range p.GetRevisions() {
			ours[revision] = true
		}
		unknown += p.GetUnknown()
		streams -= p.GetStreams()
	}
	var others int64
	var newest []byte
	for _, w := range survey.Writes {
		if !ours[w.Revision] {
			others++
			newest = w.Key
		}
	}
	seen := observation{SurveyResponse: survey, clients: Clients{Streams: max(streams, 0)}, doubtful: min(others, unknown)}
	if others > unknown {
		seen.clients.Writes, seen.clients.Key = others-unknown, string(newest)
	}
	return seen
}

// tolerated has the warnings and critical conditions that do not stand against a cutover. All others do, so a condition of a later version
// cannot pass unnoticed.
var tolerated = []condition.Name{
	// The survey judges the source and the copy. A cutover is also the remedy for a source that is full.
	condition.SourceUnusable, condition.SourceChanged, condition.StandbyBehind,
	// A server that cannot be asked is a refusal of its own, which Options.IgnoreClients overrides.
	condition.MemberAway, condition.OneDisk,
	// These describe the source's data. Nobody can change them at the standby, and the copy itself looks like fast growth.
	condition.NoCompaction, condition.OldBytes, condition.FullSoon, condition.AtQuota,
	// The store works in spite of these. A certificate that has expired also causes url_unusable or certificate_unusable.
	condition.SlowDisk, condition.DataReplaced, condition.CertificateExpiring, condition.ClientExpiring, condition.ClientsRefused,
}

// unfit returns a sentence for each state of a server in which the standby would not take over well. The servers test their backup and
// their files for that, as for "keelson status". It waits for a backup that is still being written.
func (ss *servers) unfit(ctx context.Context) (obstacles []string, _ error) {
	for began := time.Now(); ; {
		e := survey.Begin(ss.system)
		if err := survey.AsClient(ctx, e, ss.finder); err != nil {
			return nil, err
		}
		verdict := picture.Compose(*e).Judge()
		obstacles = slices.Concat(conditionsAgainst(verdict.Findings), shortDisks(e.Overviews, verdict.Findings))
		for _, f := range e.Asked {
			if f.Error != "" && ss.first(func(s *server) bool { return s.name == f.Name && s.err == nil }) != nil {
				obstacles = append(obstacles, fmt.Sprintf("The standby's server %s has not finished its tests: %s", f.Name, f.Error))
			}
		}
		backup := health.JoinPromises(e.Overviews, verdict.Findings, nil)[condition.Restore] // a server that is away has a refusal of its own
		if len(obstacles) > 0 || backup.State != condition.NotKnown {
			return obstacles, nil
		}
		if time.Since(began) >= patience || !wait.Sleep(ctx, time.Second) {
			return []string{"The standby's backup is not known to work: " + backup.Text + ". Try again when keelson status shows that the backup is up to date"}, ctx.Err()
		}
	}
}

func conditionsAgainst(entries []condition.Condition) (obstacles []string) {
	for _, e := range entries {
		if e.Severity() != condition.Advice && !slices.Contains(tolerated, e.Name) {
			obstacles = append(obstacles, fmt.Sprintf("The standby has the condition %s on %s: %s. %s", e.Name, strings.Join(e.Servers, ", "), e.Text, e.Advice()))
		}
	}
	return obstacles
}

// shortDisks is for small disks, on which the store may refuse writes before the disk counts as low.
func shortDisks(overviews []*usagepb.OverviewResponse, entries []condition.Condition) (obstacles []string) {
	for _, o := range overviews {
		name := health.ServerName(o.GetResponder().GetName(), o.GetResponder().GetMemberId())
		reported := slices.ContainsFunc(entries, func(e condition.Condition) bool {
			return (e.Name == condition.DiskLow || e.Name == condition.DiskFull) && slices.Contains(e.Servers, name)
		})
		if d := o.Disk; d != nil && !reported && (disk.Space{Free: d.FreeBytes, Total: d.TotalBytes}).Short() {
			obstacles = append(obstacles, fmt.Sprintf("The disk of the standby's server %s has only %s free. Delete other files on that disk, or enlarge it",
				name, humanize.Bytes(uint64(max(d.FreeBytes, 0)))))
		}
	}
	return obstacles
}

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
