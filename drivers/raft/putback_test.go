package raft

import (
	"errors"
	"os/exec"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
)

// A copy is put back over a directory whose Raft log was cut since. The newer segments then declare the copy's segments garbage.
// Open must refuse without deleting them, even with AcceptMixed, and must name a remedy that works.
func TestCopyPutBackAfterCut(t *testing.T) {
	slow.Test(t)
	for name, tc := range map[string]struct {
		running bool
		part    string
	}{
		"stopped server": {part: "/."},
		"running server": {part: "/.", running: true},
		"database alone": {part: "/keelson.db"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			c.found(1)
			dir, end := c.dirs[1], c.put(10)
			old := copied(t, dir)
			if c.close(1); !tc.running {
				old = copied(t, dir)
			}
			l := c.open(1)
			c.put(10)
			c.cut(l)
			c.put(10)
			c.close(1)
			if out, err := exec.Command("cp", "-a", old+tc.part, dir).CombinedOutput(); err != nil {
				t.Fatalf("%v: %s", err, out)
			}

			before := files(t, dir)
			for _, force := range []bool{false, true} {
				o := c.options(1)
				o.AcceptMixed = force
				l, err := Open(t.Context(), o)
				if err == nil {
					_ = l.Close()
				}
				if !errors.Is(err, drivers.ErrCorrupt) {
					t.Fatalf("AcceptMixed %t: got %v, want a refusal", force, err)
				}
				if text := err.Error(); !strings.Contains(text, "--wal-dir away") || strings.Contains(text, "start keelson once") {
					t.Errorf("AcceptMixed %t: the advice does not work: %v", force, err)
				}
				if after := files(t, dir); after != before {
					t.Fatalf("AcceptMixed %t: the files were\n%s\nand are\n%s", force, before, after)
				}
			}

			putBack(t, old, dir)
			if got := c.open(1).Known().End; got != end {
				t.Errorf("after the remedy the log ends at %v, want %v", got, end)
			}
		})
	}
}
