package main

import (
	"fmt"
	"strings"
	"testing"
)

func TestSize(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	for _, put := range []string{"/r/pods/a 12", "/r/pods/b 12345678", "/r/pods/b 1", "/r/nodes/n 123456", "/r/x 1", "job 12", "/gone/a/b 1"} {
		run(t, environ, append([]string{"put"}, strings.Fields(put)...)...)
	}
	run(t, environ, "del", "/gone/a/b")
	for args, want := range map[string]string{
		"size": `
  KEYS  SIZE  OLD  OLD SIZE  PREFIX
     2  21 B    1      17 B  /r/pods/
     0   0 B    2      19 B  /gone/a/
     1  16 B    0       0 B  /r/nodes/
     1   5 B    0       0 B  (keys without a /)
     1   5 B    0       0 B  /r/
     5  47 B    3      36 B  (all)
`,
		"size --limit 1 --depth=1": `
  KEYS  SIZE  OLD  OLD SIZE  PREFIX
     4  42 B    1      17 B  /r/
     1   5 B    2      19 B  (2 smaller ones)
     5  47 B    3      36 B  (all)
`,
		"size /r/": `
  KEYS  SIZE  OLD  OLD SIZE  PREFIX
     2  21 B    1      17 B  /r/pods/
     1  16 B    0       0 B  /r/nodes/
     1   5 B    0       0 B  /r/
     4  42 B    1      17 B  (all)
`,
		"size /r/ --keys --limit 2": `
  KEYS  SIZE  OLD  OLD SIZE  KEY
     1  10 B    1      17 B  /r/pods/b
     1  16 B    0       0 B  /r/nodes/n
     2  16 B    0       0 B  (2 smaller ones)
     4  42 B    1      17 B  (all)
`,
		"size /none": `
  KEYS  SIZE  OLD  OLD SIZE  PREFIX
     0   0 B    0       0 B  (all)
`,
	} {
		if got := run(t, environ, strings.Fields(args)...); got.code != 0 || got.stdout != strings.TrimPrefix(want, "\n") {
			t.Errorf("keelson %s: %d %s\n%s", args, got.code, got.stderr, got.stdout)
		}
	}
	for _, args := range []string{"size a b", "size --depth 0", "size --limit -1"} {
		if got := run(t, environ, strings.Fields(args)...); got.code != 2 {
			t.Errorf("keelson %s: %+v", args, got)
		}
	}
	if got := run(t, environ, "history", ""); strings.Count(got.stdout, "\n") != 8 {
		t.Errorf("the history of all keys: %+v", got)
	}
}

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
	c = &sizeCommand{single: true, prefix: "/a", groups: map[string]*groupSize{}, maxGroups: 1}
	if err := c.count([]byte("/a/1"), &groupSize{keys: 1}); err != nil {
		t.Error(err)
	}
	if err := c.count([]byte("/a/2"), &groupSize{keys: 1}); err == nil || !strings.Contains(err.Error(), `more than 1 keys begin with "/a"`) {
		t.Errorf("too many keys: %v", err)
	}
}
