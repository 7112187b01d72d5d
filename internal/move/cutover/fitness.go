package cutover

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/picture"
	"github.com/keelson-io/keelson/internal/status/survey"
)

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
	condition.SlowDisk, condition.CertificateExpiring, condition.ClientExpiring, condition.ClientsRefused,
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

func conditionsAgainst(entries []health.Entry) (obstacles []string) {
	for _, e := range entries {
		if e.Severity != condition.Advice && !slices.Contains(tolerated, e.Name) {
			obstacles = append(obstacles, fmt.Sprintf("The standby has the condition %s on %s: %s. %s", e.Name, strings.Join(e.Servers, ", "), e.Text, e.Plan))
		}
	}
	return obstacles
}

// shortDisks is for small disks, on which the store may refuse writes before the disk counts as low.
func shortDisks(overviews []*usagepb.OverviewResponse, entries []health.Entry) (obstacles []string) {
	for _, o := range overviews {
		name := health.ServerName(o.GetResponder().GetName(), o.GetResponder().GetMemberId())
		reported := slices.ContainsFunc(entries, func(e health.Entry) bool {
			return (e.Name == condition.DiskLow || e.Name == condition.DiskFull) && slices.Contains(e.Servers, name)
		})
		if d := o.Disk; d != nil && !reported && (mounts.Space{Free: d.FreeBytes, Total: d.TotalBytes}).Short() {
			obstacles = append(obstacles, fmt.Sprintf("The disk of the standby's server %s has only %s free. Delete other files on that disk, or enlarge it",
				name, humanize.Bytes(uint64(max(d.FreeBytes, 0)))))
		}
	}
	return obstacles
}
