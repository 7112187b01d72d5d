package cluster

import (
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// copyJudge implements raft.CopyJudge by the lineage. A member that is far behind replaces its database with a copy of the leader's. If the
// majority was rolled back, that would destroy the only copy of some writes.
type copyJudge struct {
	mvcc.LineageReader
	own    func() *mvcc.Index
	logger *slog.Logger
}

// Lacks implements raft.CopyJudge.
func (j *copyJudge) Lacks(end drivers.End) string {
	ix := j.own()
	theirs, own := j.Lineage(end), ix.Lineage()
	switch verdict := theirs.Judge(own.Point()); {
	case verdict.Lost():
		return theirs.LossTo(own).String()
	case j.Revision() < ix.Rev: // clients must not see the revision fall, whoever has made it
		return fmt.Sprintf("revision %d", ix.Rev)
	case verdict == lineage.Forgotten:
		j.logger.Warn("this member was down for too long to tell whether the leader has its last writes. "+
			"They are lost only if most members were rolled back to old copies in the meantime", "revision", ix.Rev)
	}
	return ""
}
