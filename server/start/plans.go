package start

import (
	"slices"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// This file has the plans of a server that keeps its data, and waits for the operator.

func (f *Facts) planForSuperseded() remedy.Plan {
	own, other := f.Kept.Applied.Point().Restored, f.Kept.Other.Point().Restored
	c := selfmanage.Choice{Own: f.Kept.Own, Restored: other > own, Undone: own > other && f.Kept.Other != nil}
	if len(f.Surveys) > 0 {
		c.Survey = f.Surveys[0]
	}
	return f.Site.Choose(c)
}

func (f *Facts) planForDamaged(survey selfmanage.Survey) (plan remedy.Plan) {
	led, _ := survey.Led()
	// After a restore or a recovery the silent servers may have the earlier data, and would elect a leader on it.
	hadEarlierHistory := f.Remains.Point.Restored != 0 || len(f.Remains.Forks) > 0
	if silent := survey.Silent().Names(); led == nil && len(silent) > 0 && !hadEarlierHistory {
		plan = remedy.Do(remedy.Start().On(silent...))
	}
	switch {
	case led == nil && f.Ended.Unsaved:
		back := remedy.PutBack("the Raft log in " + f.Dir.RaftDir()).Noting("Its database is empty, so only its Raft log can have writes")
		return plan.OrIf("the Raft log still exists", back, remedy.Restart()).
			OrIf("the cluster has never had data", remedy.Stop(), f.moveDataAway(), remedy.Start())
	case led != nil && f.Changed:
		plan = remedy.Do(remedy.Restart())
	}
	repair := []string{"keelson", "repair", "--data-dir=" + f.Site.DataDir}
	if f.Dir.WALDir != "" {
		repair = append(repair, "--wal-dir="+f.Dir.WALDir)
	}
	plan = plan.OrIf("you need this server's data", remedy.Run("see what can be saved", repair...),
		remedy.Run("repair it", slices.Concat(repair, []string{"--apply"})...), remedy.Restart()).Losing("what the first command lists as lost")
	if led == nil { // keelson repair refuses to give a member a new Raft log
		steps := append([]remedy.Step{remedy.Stop(), remedy.MoveAway(f.Dir.RaftDir())}, selfmanage.Force(f.Name, remedy.Start())...)
		plan = plan.OrIf("keelson repair refuses because of the Raft log, and no other server has data", steps...).
			Losing("the writes that only its Raft log has")
	}
	discard := []remedy.Step{f.Site.Accept(f.Name)}
	if led == nil {
		discard = slices.Insert(discard, 0, remedy.Wait("the other members have a leader"))
	}
	return plan.OrIf("you do not need it", discard...).Losing(selfmanage.OnlyOn(f.Name))
}

func (f *Facts) moveDataAway() remedy.Step {
	step := remedy.MoveAway(datadir.MemberDir(f.Site.DataDir))
	if f.Dir.WALDir != "" {
		step.Note = "The files in " + f.Dir.WALDir + " belong to it"
	}
	return step
}
