package cluster

import (
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func TestCopyWithoutLineageMustReachTheRevision(t *testing.T) {
	j := copyJudge{own: func() *mvcc.Index { return &mvcc.Index{Rev: 5} }}
	if got := j.Lacks(drivers.End{}); got != "revision 5" {
		t.Errorf("an empty copy lacks %q, want revision 5", got)
	}
}
