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
	for _, o := range j.Overviews {
		largest = max(largest, o.QuotaBytes)
	}
	smaller := j.names(func(m *Machine) bool { return m.Overview.GetQuotaBytes() < largest })
	for i := range j.Findings {
		e := &j.Findings[i]
		steps := e.Plan.Steps()
		at := slices.IndexFunc(steps, raises)
		if at < 0 {
			continue
		}
		if proposed, _ := strconv.ParseInt(steps[at].Value, 10, 64); proposed > largest || len(smaller) == 0 {
			continue
		}
		e.SetPlan(e.Plan.Map(func(s remedy.Step) remedy.Step {
			if raises(s) {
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
