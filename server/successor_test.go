package server_test

import (
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// A server that must begin again does so although its last save fails. The Raft log still has the unsaved writes.
func TestBeginsAgainAfterFailedClose(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d := simdisk.New(t.TempDir(), 1)
		t.Cleanup(d.Close)
		s := nodetest.NewSite(t, 1)
		s.Dir[0] = d.Dir()
		s.Found().Put(0, "unsaved")

		// Saves fail until Close has given up, and work again for the next start.
		const warning = "the data was not closed cleanly"
		d.OnOp(func(op disk.Op) error {
			if strings.HasSuffix(op.Path, "-journal") && s.Logs[0].Has(warning) != nil {
				return syscall.EIO
			}
			return nil
		})
		s.Fail(0, new(start.Transition))
		s.AwaitLog(0, warning)
		s.WantKeys("unsaved", 0)
		s.NeverLogged("the server has exited", 0)
	})
}
