package cluster_test

import (
	"context"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// hungBucket answers no listing before the test ends, and ignores its caller's context, as a dead mount does.
type hungBucket struct {
	destination.Target
	ended <-chan struct{}
}

func (b hungBucket) List(context.Context) ([]destination.Snapshot, error) {
	<-b.ended
	return nil, context.Canceled
}

func TestHungBackupHangsNoAdvice(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		s := stopped(t, 2)
		s.Empty(1)
		hung := hungBucket{destination.NewWriteDir(t.TempDir()), t.Context().Done()}
		s.StartWith(0, "--backup-schedule=@yearly", "--backup-to="+nt.Bucket(t, hung))
		refused(t, s, datadir.Recover, 0, "The backup may be newer, but its destination has not responded")
		order(t, s, datadir.RecoverWithLoss, 0)
		s.WantKeys("first", 0)
	})
}
