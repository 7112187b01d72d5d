package reason

import (
	"errors"
	"fmt"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestOf(t *testing.T) {
	for _, c := range []struct {
		err  error
		want Reason
	}{
		{nil, ""},
		{status.Error(codes.Unavailable, "keelson: something else"), ""},
		{StillFull.Errorf(codes.Unknown, "any words"), StillFull},
		{fmt.Errorf("wrapped: %w", LogInAgain.Errorf(codes.Unavailable, "any words")), LogInAgain},
	} {
		if got := Of(c.err); got != c.want {
			t.Errorf("Of(%v) = %q, want %q", c.err, got, c.want)
		}
	}
}

func TestFromServer(t *testing.T) {
	for err, want := range map[error]bool{
		nil: false,
		status.Error(codes.Unavailable, "etcdserver: no leader"):     true,
		status.Error(codes.Unavailable, "keelson: the store loads"):  true,
		status.Error(codes.Unavailable, "connection error: refused"): false,
	} {
		if FromServer(err) != want {
			t.Errorf("FromServer(%v) = %t", err, !want)
		}
	}
}

func TestDiskFull(t *testing.T) {
	if !DiskFull(errors.New("could not extend file: No space left on device")) || DiskFull(errors.New("permission denied")) {
		t.Error("DiskFull does not go by the system's words")
	}
}
