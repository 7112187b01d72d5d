package picture

import (
	"path/filepath"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// judgeSpareBackup finds a spare that does not see the backup which the members have.
func (j *judge) judgeSpareBackup(m *Machine) {
	if m.Role != Spare || m.Self.NoBackup == nil || len(j.Overviews) == 0 || health.JoinPromises(j.Overviews, nil, nil)[condition.Restore].State != condition.Kept {
		return
	}
	place := m.Self.NoBackup.Place
	text := "the leader's backup is not in " + place + " on the spare " + m.Name
	plan := remedy.Do(remedy.Correct("the settings of the backup").On(m.Name).Noting("They must be those of the leader"), remedy.Restart().On(m.Name))
	switch {
	case place == "":
		text = "the spare " + m.Name + " would make no backup if it took over"
	case filepath.IsAbs(place):
		plan = remedy.If("the leader has that directory on a share", remedy.Mount("that share", place).On(m.Name)).
			OrIf("the leader has another destination", plan.Steps()...).
			OrIf("it is on the leader's own disk", remedy.Set("backup-to", "DESTINATION").On(remedy.AllServers).Noting("DESTINATION is a bucket, or a directory that all machines share"),
				remedy.Restart().On(remedy.AllServers))
	}
	j.add(m, condition.BackupNotShared, text, plan)
}
