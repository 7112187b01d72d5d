package kinetable

import (
	"strings"
	"testing"
)

func TestConfirmCountsOneChange(t *testing.T) {
	var copied EventSum
	copied.Add(Event{Key: "a"})
	if err, want := new(Audit).Confirm(&copied), "give 0 and 1 change of keys"; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}
