package sqlite

import (
	"errors"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
)

// A start or a command may end with this error. So only a running server may add that no restart is needed.
func TestNoSpacePromisesNothing(t *testing.T) {
	for _, errno := range []syscall.Errno{syscall.ENOSPC, syscall.EDQUOT, syscall.EFBIG} {
		if err := classify(errno); !errors.Is(err, drivers.ErrNoSpace) || strings.Contains(err.Error(), "restart") {
			t.Errorf("got %v, want ErrNoSpace without a word about restarts", err)
		}
	}
}
