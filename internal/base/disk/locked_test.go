package disk

import (
	"os"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestCloseReleasesALockThatAChildShares(t *testing.T) {
	dir := t.TempDir()
	lock := func() Locked {
		f, err := os.Open(dir)
		assert.OK(t, err)
		assert.OK(t, syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB))
		return Locked{f}
	}
	first := lock()
	inherited, err := syscall.Dup(int(first.Fd())) // as a fork does
	assert.OK(t, err)
	defer syscall.Close(inherited)
	assert.OK(t, first.Close())
	assert.OK(t, lock().Close())
}
