package damage

import (
	"errors"
	"slices"
	"strings"
	"testing"
)

func TestMessageIsSafe(t *testing.T) {
	e := &Error{Count: 1000, Values: slices.Repeat([]Value{{strings.Repeat("\x1b\xff", 1<<19), 7}}, 1000), Cause: errors.New("/secret/path")}
	got := e.Message()
	if len(got) > 4<<10 || strings.ContainsFunc(got, func(r rune) bool { return r < ' ' || r > '~' }) || strings.Contains(got, "secret") {
		t.Errorf("the message has %d bytes: %q", len(got), got)
	}
	if !strings.HasSuffix(got, "and 997 more") || !strings.Contains(e.Error(), "/secret/path") {
		t.Errorf("got %q", e.Error())
	}
}

func TestListIsBounded(t *testing.T) {
	l := NewList()
	for position := range int64(2 * MaxListed) {
		if added := l.Add(position/2, Value{}); added != (position%2 == 0) {
			t.Fatalf("Add number %d returned %v", position, added)
		}
	}
	if l.Add(MaxListed, Value{}) {
		t.Error("a full list has grown")
	}
	l.Remove(0)
	if listed, found := l.Counts(); listed != MaxListed-1 || found != MaxListed {
		t.Errorf("%d listed, %d found", listed, found)
	}
}
