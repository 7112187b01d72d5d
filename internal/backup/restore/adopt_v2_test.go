package restore

import (
	"bytes"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/etcd34"
)

func TestAdoptRefusesVersion2Keys(t *testing.T) {
	for _, name := range []string{"v2-log", "v2-snapshot"} {
		dir := etcd34.Dir(t, name)
		before := tree(t, dir)
		if err := Adopt(t.Context(), options(t, dir, "a"), discard()); err == nil || !strings.Contains(err.Error(), `"/network/config"`) {
			t.Errorf("%s: got %v, want a refusal that names the keys", name, err)
		}
		if after := tree(t, dir); !bytes.Equal(before, after) {
			t.Errorf("%s: it was\n%s\nand is\n%s", name, before, after)
		}
	}
	if err := Adopt(t.Context(), options(t, etcd34.Dir(t, "v2-deleted"), "a"), discard()); err != nil {
		t.Errorf("all version 2 keys were deleted: %v", err)
	}
}
