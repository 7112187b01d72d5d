package cluster_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testlog"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// stalledStart is a single server whose first write hangs.
type stalledStart struct {
	node *nt.Node
	log  *testlog.Log
	// resume lets the disk go on. All writes to the Raft log then return the error, if there is one.
	resume func(error)
	stop   context.CancelFunc
	ended  func() error // waits for the result of Run
}

// stallStart returns when the server has reported the stall.
func stallStart(t *testing.T) *stalledStart {
	m, s := nt.NewMembers(t, 1), &stalledStart{log: new(testlog.Log)}
	m.Dir[0] = t.TempDir()
	device := simdisk.New(m.Dir[0], 1)
	t.Cleanup(device.Close)
	opts := nt.Must[config.Options](t)(m.Options(0, config.ClusterStateNew))
	s.node = nt.Must[*nt.Node](t)(nt.Open(t.Context(), opts, s.log.Logger()))
	stalled, settle := context.WithCancelCause(context.Background())
	s.resume = settle
	device.OnOp(func(op disk.Op) error {
		if strings.HasSuffix(op.Path, ".seg") {
			<-stalled.Done()
			if err := context.Cause(stalled); !errors.Is(err, context.Canceled) {
				return err
			}
		}
		return nil
	})
	ctx, stop := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() { result <- s.node.Run(ctx) }()
	s.stop, s.ended = stop, sync.OnceValue(func() error { return <-result })
	t.Cleanup(func() {
		s.resume(nil)
		stop()
		if s.ended() == nil {
			assert.OK(t, s.node.Close())
		} else {
			_ = s.node.Close() // repeats the failure
		}
	})
	await.Until(t, "the condition", func() bool { return s.log.Has("condition=storage_failing") == nil })
	return s
}

func TestStalledFirstWriteIsReported(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		s := stallStart(t)
		s.resume(nil)
		nt.AwaitReady(t, s.node)
		assert.OK(t, s.log.Has(`has ended" condition=storage_failing`))
		s.stop()
		assert.OK(t, s.ended())
	})
}

// The timeout of the first write must not replace the reason for a stop.
func TestStopDuringStalledFirstWrite(t *testing.T) {
	t.Parallel()
	t.Run("signal", func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) {
			s := stallStart(t)
			s.stop()
			synctest.Wait()
			s.resume(nil)
			assert.OK(t, s.ended())
		})
	})
	t.Run("failed disk", func(t *testing.T) {
		bubble.Test(t, func(t *testing.T) {
			s := stallStart(t)
			s.resume(syscall.EIO)
			if err := s.ended(); !errors.Is(err, syscall.EIO) {
				t.Errorf("the server has ended with %v, want the disk's error", err)
			}
		})
	})
}
