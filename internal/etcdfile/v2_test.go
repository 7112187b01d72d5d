package etcdfile

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/etcd34"
)

// V2Keys must return exactly the keys that the real etcd listed before it stopped.
func TestV2KeysAreEtcds(t *testing.T) {
	for _, name := range []string{"v2-deleted", "v2-random", "v2-random-snapshot"} {
		dir := etcd34.Dir(t, name)
		listed, err := os.ReadFile(filepath.Join(dir, "keys"))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			t.Fatal(err)
		}
		got, err := V2Keys(filepath.Join(dir, "member/snap"), filepath.Join(dir, "member/wal"), time.Now())
		if want := strings.Fields(string(listed)); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s: got %q and error %v, want %q", name, got, err, want)
		}
	}
}
