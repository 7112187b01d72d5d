package picture

import (
	"fmt"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// judgeDatabase finds a recorded server that works with another database than the others. Different addresses alone prove nothing,
// because one may be a pooler's. But servers on one database also see each other there.
func (j *judge) judgeDatabase(m *Machine) {
	database := func(m *Machine) string {
		if m.Self == nil || j.reported(m, condition.NoLeader) != "" { // without a connection it is missing from any database
			return ""
		}
		return m.Self.Database
	}
	misses := func(observer, other *Machine) bool { // Connected is unset in a command's view too, which has its machine's name
		return other.anyObservation(func(s Observation) bool { return s.by == observer.Name && !s.AwaySince.IsZero() })
	}
	var others []*Machine
	for _, other := range j.Machines {
		if database(m) != "" && database(other) != "" && database(other) != database(m) && (misses(other, m) || misses(m, other)) {
			others = append(others, other)
		}
	}
	alike := j.names(func(other *Machine) bool { return database(other) == database(m) })
	if len(others) == 0 || len(alike) > len(others) { // the finding is about the smaller side
		return
	}
	var names []string
	for _, other := range others {
		names = append(names, other.Name)
	}
	text := fmt.Sprintf("split brain: %s uses the database %s, unlike %s on %s", m.Name, database(m), remedy.List(names), database(others[0]))
	steps := []remedy.Step{
		remedy.Stop(),
		remedy.Set("datastore", "URL").Noting("URL is the value on " + names[0] + ", and datastore-name must be the same too"),
		remedy.Start(),
	}
	plan := remedy.If("the data of "+remedy.List(names)+" is the right one", steps...).
		Losing("the writes that " + m.Name + " has taken since, although its present database keeps them")
	for i, e := range j.Findings { // both sides write to one backup. The plans for that would stop a server, and so hide the cause
		if e.Name == condition.BackupRival || e.Name == condition.BuriedWrites {
			j.Findings[i].SetPlan(remedy.Do(remedy.Follow(condition.RivalCluster)))
		}
	}
	j.add(m, condition.RivalCluster, text, plan)
	j.causes[m.Name] = condition.RivalCluster
	for _, name := range names { // seen from this machine, it is the others that are missing
		if j.causes[name] == "" {
			j.causes[name] = condition.RivalCluster
		}
	}
}
