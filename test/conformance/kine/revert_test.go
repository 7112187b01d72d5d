package kine

import (
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
)

// TestVClusterRevertAfterKill reverts a restore that has followed a kill. The old file lags, but no acknowledged write may be lost.
func TestVClusterRevertAfterKill(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	keelson := m.keelson()
	etcdtest.Create(t, keelson.client(), "/r/acknowledged", "v")
	keelson.signal(syscall.SIGKILL)

	revert := m.replaceAsVCluster()
	revert()
	assert.Equal(t, names(t, m.keelson().client()), "/r/acknowledged")
}
