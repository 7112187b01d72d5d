package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/history"
)

// TestSizeGroups checks that groups are merged when there are too many.
func TestSizeGroups(t *testing.T) {
	c := &sizeCommand{depth: 3, groups: map[string]*groupSize{}, maxGroups: 10}
	for i := range 100 {
		if err := c.count(fmt.Appendf(nil, "/a/%d/%d/x", i%5, i), &groupSize{keys: 1, size: 2}); err != nil {
			t.Fatal(err)
		}
	}
	if len(c.groups) != 5 || *c.groups["/a/3/"] != (groupSize{keys: 20, size: 40}) {
		t.Errorf("got %d groups, with /a/3/ = %+v; want 5 groups of 20 keys and 40 bytes", len(c.groups), c.groups["/a/3/"])
	}
	c = &sizeCommand{single: true, keys: history.Keys{Prefix: "/a"}, groups: map[string]*groupSize{}, maxGroups: 1}
	if err := c.count([]byte("/a/1"), &groupSize{keys: 1}); err != nil {
		t.Error(err)
	}
	if err := c.count([]byte("/a/2"), &groupSize{keys: 1}); err == nil || !strings.Contains(err.Error(), `more than 1 keys begin with "/a"`) {
		t.Errorf("too many keys: %v", err)
	}
}
