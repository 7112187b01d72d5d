package history

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/server/history/historypb"
)

// timeline makes changes, each in a revision of its own, from revision 2 on.
type timeline struct {
	changes []*historypb.Change
	now     int64
	user    string
}

func (l *timeline) add(version int64, key string) *timeline {
	l.now += 100
	l.changes = append(l.changes, &historypb.Change{Key: []byte(key), Version: version, ModRevision: int64(len(l.changes) + 2), UnixMs: l.now, User: l.user})
	return l
}

// remove deletes n keys with a prefix.
func (l *timeline) remove(n int, prefix string) *timeline {
	for range n {
		l.add(0, fmt.Sprint(prefix, len(l.changes)))
	}
	return l
}

func (l *timeline) pause() *timeline { l.now += foldGap.Milliseconds(); return l }

func (l *timeline) by(user string) *timeline { l.user = user; return l }

// fold returns a line for each item.
func (l *timeline) fold(t *testing.T, c Query) (got []string) {
	t.Helper()
	c.Item = func(item Item) error {
		line := fmt.Sprintf("%d %s", item.Change.ModRevision, item.Change.Key)
		if d := item.Deletion; d != nil {
			line = fmt.Sprintf("%d to %d: %d keys of %s %s", item.Change.ModRevision, d.Last, d.Keys, cmp.Or(d.Namespace, d.Prefix), item.Change.User)
		}
		got = append(got, strings.TrimSpace(line))
		return nil
	}
	f, newest := c.newFolder()
	changes := slices.Clone(l.changes)
	if newest {
		slices.Reverse(changes)
	}
	for _, change := range changes {
		if err := f.add(change); errors.Is(err, errEnough) {
			break
		} else if err != nil || len(f.held) > maxHeld {
			t.Fatalf("%d lines wait: %v", len(f.held), err)
		}
	}
	if _, err := f.finish(); err != nil {
		t.Fatal(err)
	}
	return got
}

func TestFoldAcrossRevisions(t *testing.T) {
	const pods, maps = "/registry/pods/shop/p", "/registry/configmaps/shop/c"
	start := func() *timeline { return new(timeline).remove(6, pods) }
	for name, c := range map[string]struct {
		*timeline
		lines int
		first string
	}{
		"one namespace":      {start().remove(4, maps), 1, "2 to 11: 10 keys of shop"},
		"too few":            {start().remove(3, maps), 9, "2 " + pods + "0"},
		"changes in between": {start().add(2, pods).add(1, "/registry/events/shop/e").add(1, "/x").remove(6, pods), 4, "2 to 16: 12 keys of shop"},
		"the namespace":      {start().remove(6, maps).add(0, "/registry/namespaces/shop"), 2, "2 to 13: 12 keys of shop"},
		"another namespace":  {start().remove(6, "/registry/pods/other/p"), 12, ""},
		"a new key":          {start().add(1, maps).remove(6, pods), 13, ""},
		"a pause":            {start().pause().remove(6, pods), 12, ""},
		"another user":       {start().by("ann").remove(6, pods), 12, ""},
		"one directory":      {new(timeline).by("ann").remove(10, "/\x1b/k").remove(1, "/b/"), 2, "2 to 11: 10 keys of /\x1b/k ann"},
	} {
		got := c.fold(t, Query{})
		if len(got) != c.lines || c.first != "" && got[0] != c.first {
			t.Errorf("%s: got %q, want %d lines, the first being %q", name, got, c.lines, c.first)
		}
		if back := c.fold(t, Query{Limit: 99}); !slices.Equal(back, got) {
			t.Errorf("%s: read backward, the lines are %q, want %q", name, back, got)
		}
	}
}

func TestFoldWithLimit(t *testing.T) {
	l := new(timeline).add(1, "/a").add(1, "/b").remove(20, "/d/").add(2, "/a").remove(20, "/d/").add(2, "/b")
	const deletion = "4 to 44: 40 keys of /d/"
	if got, want := l.fold(t, Query{Limit: 2}), []string{deletion, "45 /b"}; !slices.Equal(got, want) {
		t.Errorf("the last lines are %q, want %q", got, want)
	}
	if got, want := l.fold(t, Query{Limit: 3, Since: source.Moment{Revision: 1}}), []string{"2 /a", "3 /b", deletion}; !slices.Equal(got, want) {
		t.Errorf("the first lines are %q, want %q", got, want)
	}
}

func TestFoldHoldsFewLines(t *testing.T) {
	l := new(timeline).remove(foldAt, "/d/")
	for range maxHeld {
		l.now = 0 // no pause ends the deletion
		l.add(2, "/a")
	}
	if got := l.remove(foldAt, "/d/").fold(t, Query{}); len(got) != maxHeld+2 {
		t.Errorf("got %d lines, want %d", len(got), maxHeld+2)
	}
}
