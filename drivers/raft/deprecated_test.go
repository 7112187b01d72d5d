package raft

import (
	"testing"
	"time"
)

func TestFormerOptionNames(t *testing.T) {
	var got time.Duration
	Options{Flushed: func(took time.Duration) { got = took }}.withDefaults().Saved(7)
	if got != 7 {
		t.Error("a save does not call Options.Flushed")
	}
}
