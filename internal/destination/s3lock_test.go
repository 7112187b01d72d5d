package destination

import (
	"testing"

	"github.com/minio/minio-go/v7"
)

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
