package installed_test

import (
	"errors"
	"os"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// Version 0.5 installs keelson.env for root alone. A change that the server cannot read is no alarm.
func TestUnreadableSettingsAreNotShown(t *testing.T) {
	const nobody = 65534
	dir, err := os.MkdirTemp("/tmp", "nextstart") // another user may be unable to enter TMPDIR
	assert.OK(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	r := newRootIn(t, dir)
	prove := r.start()
	now := time.Now()
	assert.OK(t, errors.Join(os.Chmod(dir, 0o755), os.Chmod(dir+envFile, 0), os.Chtimes(dir+envFile, now, now)))
	if os.Geteuid() == 0 {
		runtime.LockOSThread() // Setfsuid affects only this thread
		defer runtime.UnlockOSThread()
		syscall.Setfsuid(nobody)
		defer syscall.Setfsuid(0)
	}
	assert.Equal(t, prove().State, condition.NotShown)
}
