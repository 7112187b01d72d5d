package audit

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

func TestCompareSums(t *testing.T) {
	for says, served := range map[string]keySums{
		"1 key differs at revision 0":                            {"a": {1}},
		"is b, which is only in the backup":                      {"a": {1}, "c": {3}},
		"is 0, which is only on the server":                      {"0": {}, "a": {1}, "b": {2}},
		"No key is equal, so this is probably another store":     {"a": {2}},
		"The first is a, which has another value, revision or l": {"a": {2}, "b": {2}},
	} {
		if k := compareSums(keySums{"a": {1}, "b": {2}}, served, archive.Point{}); k.Outcome != "different" || !strings.Contains(k.Text, says) || k.BackupHash == k.ServerHash {
			t.Errorf("got %+v, want %q", k, says)
		}
	}
}
