package picture

import (
	"fmt"
	"path/filepath"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/internal/base/mounts"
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
		plan = remedy.If("the leader has that directory on a share", remedy.MountShare(place).On(m.Name)).
			OrIf("the leader has another destination", plan.Steps()...).
			OrIf("it is on the leader's own disk", remedy.Set("backup-to", "DESTINATION").On(remedy.AllServers).Noting("DESTINATION is a bucket, or a directory that all machines share"),
				remedy.Restart().On(remedy.AllServers))
	}
	j.add(m, condition.BackupNotShared, text, plan)
}

// judgeSpareRoom finds a spare whose disk would be low once it has the store.
func (j *judge) judgeSpareRoom(m *Machine) {
	if m.Role != Spare || m.Self.Room == nil || j.reported(m, condition.DiskLow) != "" {
		return
	}
	var size int64
	for _, o := range j.Overviews {
		size = max(size, o.SizeInUseBytes)
	}
	if room := m.Self.Room; (mounts.Space{Free: room.Free - size, Total: room.Total}).Low() {
		text := fmt.Sprintf("the spare %s has %s free for %s, which is too little for a store of %s",
			m.Name, humanize.Bytes(uint64(room.Free)), room.Dir, humanize.Bytes(uint64(size)))
		j.add(m, condition.DiskLow, text, remedy.Do(remedy.FreeSpace(room.Dir).On(m.Name)))
	}
}
