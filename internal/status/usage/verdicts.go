package usage

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// takeoverMS is the time that a server which comes into charge has to find the backups that another has made.
const takeoverMS = 120_000

// verdicts reports the conditions that follow from overviews. Checks overlap, and each may fail to measure something. So for each
// measure, the latest check that has it decides.
type verdicts struct {
	part         *condition.Part
	whyNoLeader  func() (string, remedy.Plan) // may be nil
	setup        func() health.Setup          // may be nil
	repairBackup func() remedy.Plan           // may be nil
	begun        atomic.Int64                 // numbers the checks

	mu sync.Mutex
	// by has the deciding check of each measure.
	by [condition.Bases]struct {
		number int64
		found  []condition.Condition
	}
	standbyAt int64 // the last time at which this server was not in charge of the backups
	ended     bool
}

// unmeasured says what an overview lacks.
type unmeasured struct{ size, old bool }

func (v *verdicts) report(number int64, o *usagepb.OverviewResponse, lacks unmeasured) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.ended {
		return
	}
	var found [condition.Bases][]condition.Condition
	takingOver := v.takingOver(o)
	var setup health.Setup
	if v.setup != nil {
		setup = v.setup()
	}
	for _, c := range setup.Judge(o) {
		if c.Name == condition.NoLeader && v.whyNoLeader != nil {
			switch cause, plan := v.whyNoLeader(); {
			case o.SharedDatabase && plan == nil:
			case o.SharedDatabase:
				c.Text, c.Plan = cause, plan
			case cause != "":
				c.Text, c.Plan = c.Text+": "+cause, plan
			default:
				c.Plan = plan
			}
		}
		switch {
		case c.Name != condition.BackupFailing && c.Name != condition.BackupLate:
		case o.SharedDatabase && !slices.ContainsFunc(o.Servers, (*usagepb.Server).GetLeader): // the backup cannot read the store
			c.Plan = remedy.Do(remedy.Follow(condition.NoLeader))
		case v.repairBackup != nil:
			c.Plan = v.repairBackup()
		}
		if c.Name != condition.BackupLate || !takingOver {
			basis := c.Name.Kind().Basis
			found[basis] = append(found[basis], c)
		}
	}
	var all []condition.Condition
	for b, lacking := range [condition.Bases]bool{condition.BySize: lacks.size, condition.ByOldVersions: lacks.old} {
		if !lacking && number > v.by[b].number {
			v.by[b].number, v.by[b].found = number, found[b]
		}
		all = append(all, v.by[b].found...)
	}
	v.part.Report(all...)
}

// takingOver reports whether the age of a backup may only be out of date, because another server was in charge until lately.
func (v *verdicts) takingOver(o *usagepb.OverviewResponse) bool {
	now := o.GetResponder().GetNowUnixMs()
	if !o.ScheduledBackup.GetInCharge() && !o.ContinuousBackup.GetInCharge() {
		v.standbyAt = now
	}
	return now-v.standbyAt < takeoverMS && !o.ScheduledBackup.GetFailing() && !o.ContinuousBackup.GetFailing()
}

func (v *verdicts) end() {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.ended = true
	v.part.Report()
}
