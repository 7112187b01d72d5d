package cutover

import (
	"math"
	"testing"
	"time"

	spb "github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

func TestUnfitStandby(t *testing.T) {
	holds := func(names ...condition.Name) func(*fake) {
		return func(f *fake) {
			f.opts.IgnoreClients = true
			for _, name := range names {
				f.servers[2].conditions = append(f.servers[2].conditions, condition.Condition{Name: name, Text: "it is bad", Plan: remedy.Quote("Fix it", nil)})
			}
		}
	}
	play(t, map[string]scenario{
		"a low disk":        {set: holds(condition.DiskLow), want: Refused, says: []string{"disk_low on s2: it is bad. Fix it."}},
		"a failing backup":  {set: holds(condition.BackupFailing), want: Refused, says: []string{"backup_failing on s2"}},
		"an unsafe restart": {set: holds(condition.RestartUnsafe), want: Refused},
		"a later condition": {set: holds("unheard_of"), want: Refused},
		"what a cutover cures, or cannot make worse": {
			set: holds(condition.Standby, condition.NoBackup, condition.SourceUnusable, condition.FullSoon, condition.SlowDisk, condition.ClientsRefused), want: Owner, cuts: 1,
		},
		"a small disk": {
			set:  func(f *fake) { f.servers[0].disk = &usagepb.Disk{FreeBytes: 12e6, TotalBytes: 64e6} },
			want: Refused, says: []string{"server s0 has only 12 MB free"},
		},
		"a backup without evidence": {set: func(f *fake) { f.servers[1].backup = condition.NotKnown }, want: Refused, says: []string{"the share hangs"}},
		"a backup that is still being written": {set: func(f *fake) {
			f.servers[1].backup = condition.NotKnown
			time.AfterFunc(3*time.Second, func() { f.change(func() { f.servers[1].backup = condition.Kept }) })
		}, want: Owner, cuts: 1},
		"a server whose tests hang": {set: func(f *fake) { f.servers[2].hangs = true }, want: Refused, says: []string{"s2 has not finished its tests"}},
		"the source is lost": {set: func(f *fake) {
			holds(condition.DiskLow)(f)
			f.opts.AcceptLoss, f.trouble = true, "connection refused"
		}, want: Owner, cuts: 1},
	})
}

// usual returns the default settings.
func usual() *spb.Settings {
	return &spb.Settings{
		MaxRequestBytes: new(int64(1572864)), MaxTxnOps: new(int64(128)), QuotaBytes: new(int64(2 << 30)), MaxConcurrentStreams: new(int64(math.MaxUint32)),
		KeepaliveMinTimeMs: new(int64(5000)), ProgressIntervalMs: new(int64(600_000)), CompactionPeriodMs: new(int64), CompactionRevisions: new(int64),
	}
}

func TestWorseSettings(t *testing.T) {
	const hour = 3_600_000
	// differ changes the first member of the source, and the last server of the standby.
	differ := func(change func(source, standby *spb.Settings)) func(*fake) {
		return func(f *fake) { change(f.settings[0], f.servers[2].own) }
	}
	refused := func(change func(source, standby *spb.Settings), says ...string) scenario {
		return scenario{set: differ(change), want: Refused, says: says}
	}
	accepted := func(change func(source, standby *spb.Settings)) scenario {
		return scenario{set: differ(change), want: Owner, cuts: 1, says: []string{"!could not be compared"}}
	}
	play(t, map[string]scenario{
		"requests and transactions": refused(func(source, standby *spb.Settings) {
			*source.MaxRequestBytes, *source.MaxTxnOps, *standby.MaxTxnOps = 10<<20, 1024, 1024
		}, "On s0, s1, s2, set --max-request-bytes=10485760 instead of 1572864, and restart.", "On s0, s1, set --max-txn-ops=1024 instead of 128,"),
		"streams":  refused(func(_, standby *spb.Settings) { *standby.MaxConcurrentStreams = 100 }, "On s2, set --max-concurrent-streams=4294967295"),
		"pings":    refused(func(source, _ *spb.Settings) { *source.KeepaliveMinTimeMs = 1000 }, "--grpc-keepalive-min-time=1s instead of 5s"),
		"progress": refused(func(source, _ *spb.Settings) { *source.ProgressIntervalMs = 5000 }, "--watch-progress-notify-interval=5s instead of 10m0s"),
		"quota":    refused(func(_, standby *spb.Settings) { *standby.QuotaBytes = 1 << 30 }, "On s2, set --quota-backend-bytes=2147483648"),
		"no quota": {set: func(f *fake) {
			*f.settings[0].QuotaBytes, *f.settings[1].QuotaBytes, *f.servers[0].own.QuotaBytes = 0, 0, -1
		}, want: Refused, says: []string{"On s1, s2, set --quota-backend-bytes=-1"}},
		"compaction": refused(func(source, standby *spb.Settings) {
			*source.CompactionPeriodMs, *standby.CompactionPeriodMs = 2*hour, hour
		},
			"fill up instead. On s0, s1, set --auto-compaction-mode=periodic --auto-compaction-retention=2h0m0s", "more history than the standby. On s2"),
		"compaction by revisions": refused(func(source, standby *spb.Settings) {
			*source.CompactionRevisions, *standby.CompactionPeriodMs = 1000, hour
		},
			"On s0, s1, set --auto-compaction-mode=revision --auto-compaction-retention=1000", "!s2"),

		"a better standby": accepted(func(_, standby *spb.Settings) {
			*standby.MaxTxnOps, *standby.QuotaBytes, *standby.ProgressIntervalMs, *standby.CompactionPeriodMs = 1024, -1, 5000, hour
		}),
		"the smallest quota of the source counts": accepted(func(source, _ *spb.Settings) { *source.QuotaBytes = 8 << 30 }),
		"a measured interval is not exact":        accepted(func(source, _ *spb.Settings) { *source.ProgressIntervalMs = 550_000 }),
		"unknown settings": {set: func(f *fake) {
			f.settings, f.servers[0].own = []*spb.Settings{{MaxTxnOps: new(int64(128))}}, nil
		}, want: Owner, cuts: 1, says: []string{"could not be compared", "server s0: it has not told them", "--auto-compaction-retention: the source", "!--max-txn-ops"}},
	})
}
