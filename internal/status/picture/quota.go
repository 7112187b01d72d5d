package picture

import (
	"slices"
	"strconv"

	"github.com/keelson-io/keelson/internal/status/remedy"
)

// alignQuotas keeps a plan from lowering a quota. A server proposes a quota for all, and knows only its own.
func (j *judge) alignQuotas() {
	raises := func(s remedy.Step) bool { return s.Action == remedy.ActionSet && s.Target == "quota-backend-bytes" }
	var largest int64
	var unlimited bool
	for _, o := range j.Overviews {
		largest, unlimited = max(largest, o.QuotaBytes), unlimited || o.QuotaBytes == 0
	}
	for i := range j.Findings {
		e := &j.Findings[i]
		steps := e.Plan.Steps()
		at := slices.IndexFunc(steps, raises)
		if at < 0 {
			continue
		}
		proposed, _ := strconv.ParseInt(steps[at].Value, 10, 64)
		smaller := j.names(func(m *Machine) bool {
			quota := m.Overview.GetQuotaBytes() // 0 if there is none, or if it is unknown
			return quota > 0 && quota < max(proposed, largest)
		})
		if proposed > largest && !unlimited || len(smaller) == 0 {
			continue
		}
		e.SetPlan(e.Plan.Map(func(s remedy.Step) remedy.Step {
			if raises(s) && proposed <= largest {
				s.Value = strconv.FormatInt(largest, 10)
				s.Note = "Another server has that quota already"
			}
			if slices.Contains(s.Machines, remedy.AllServers) {
				s.Machines = smaller
			}
			return s
		}))
	}
}
