package quota

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The refusal of what may be a deletion must not simply advise a deletion.
func TestRefusalNamesAWayOut(t *testing.T) {
	for encrypted, want := range map[bool]string{false: "delete keys there", true: "raise the limit above the use"} {
		err := new(Guard).Refusal(&mvcc.QuotaError{Quota: mvcc.Quota{Bytes: 1}, Encrypted: encrypted})
		if !strings.Contains(err.Error(), want) {
			t.Errorf("got %q, want %q in it", err, want)
		}
	}
}
