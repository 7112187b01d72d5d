package cluster_test

import (
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/bubble"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

func TestStalledFirstWriteIsReported(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m, log := nt.NewMembers(t, 1), new(kt.Log)
		m.Dir[0] = t.TempDir()
		device := simdisk.New(m.Dir[0], 1)
		t.Cleanup(device.Close)
		opts := nt.Must[config.Options](t)(m.Options(0, config.ClusterStateNew))
		n := nt.Must[*nt.Node](t)(nt.Open(t.Context(), opts, log.Logger()))
		stalled := make(chan struct{})
		resume := sync.OnceFunc(func() { close(stalled) })
		defer resume()
		device.OnOp(func(op disk.Op) error {
			if strings.HasSuffix(op.Path, ".seg") {
				<-stalled
			}
			return nil
		})
		nt.Run(t, n)
		await.Until(t, "the condition", func() bool { return log.Has("condition=storage_failing") == nil })
		resume()
		nt.AwaitReady(t, n)
		kt.OK(t, log.Has(`has ended" condition=storage_failing`))
	})
}
