package cluster

import (
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// copyJudge implements raft.CopyJudge by the lineage.
type copyJudge struct {
	mvcc.LineageReader
	own func() *mvcc.Index
}

// Lacks implements raft.CopyJudge.
func (j *copyJudge) Lacks(end drivers.End) string {
	ix := j.own()
	switch theirs, own := j.Lineage(end), ix.Lineage(); {
	case theirs.Judge(own.Point()).Lost():
		return theirs.LossTo(own).String()
	case j.Revision() < ix.Rev: // clients must not see the revision fall, whoever has made it
		return fmt.Sprintf("revision %d", ix.Rev)
	}
	return ""
}
