package backup

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/minio/minio-go/v7"
)

// TestOneRemovalFails checks that one failed removal does not prevent the others. A locked backup is not an error.
func TestOneRemovalFails(t *testing.T) {
	denied := errors.New("denied")
	for _, why := range []error{ErrLocked, denied} {
		f := (&fake{}).with(7, "2026-11-23T02:00:00Z", "2026-11-24T02:00:00Z", "2026-11-25T02:00:00Z")
		asked := 0
		f.remove = func(context.Context) error {
			if asked++; asked == 1 {
				return fmt.Errorf("refused: %w", why)
			}
			return nil
		}
		m := &Maker{Target: f, Cluster: 7, Keep: Keep{Count: 1}, Now: fixed("2026-11-26T02:00:00Z")}
		made, err := m.Make(t.Context(), snapshotOf("content", 42))
		if err != nil || errors.Is(made.Left, denied) != (why == denied) || (len(made.Locked) == 1) != (why == ErrLocked) || len(made.Removed) != 2 || len(f.has()) != 2 {
			t.Errorf("refusal %v: Make() = %+v, %v, with files %q; want the refusal reported and 2 other backups removed", why, made, err, f.has())
		}
	}
}

// TestRefusedByLock checks that the lock errors of Amazon, MinIO, Google and Ceph are recognized. A missing permission is not a lock.
func TestRefusedByLock(t *testing.T) {
	for _, c := range []struct {
		code, message string
		want          bool
	}{
		{"AccessDenied", "Access Denied because object protected by object lock.", true},
		{"InvalidRequest", "Object is WORM protected and cannot be overwritten", true},
		{"AccessDenied", "Object 'b/o' is subject to bucket's retention policy and cannot be deleted, overwritten or archived until 2026-12-19T00:00:00Z", true},
		{"AccessDenied", "Object 'b/o' is under active Temporary hold and cannot be deleted, overwritten or archived.", true},
		{"AccessDenied", "forbidden by object lock", true},
		{"AccessDenied", "Access Denied.", false},
		{"SlowDown", "Please reduce your request rate.", false},
	} {
		if got := refusedByLock(minio.ErrorResponse{Code: c.code, Message: c.message}); got != c.want {
			t.Errorf("%+v: refusedByLock returned %v", c, got)
		}
	}
	if refusedByLock(nil) {
		t.Error("refusedByLock(nil) = true, want false")
	}
}
