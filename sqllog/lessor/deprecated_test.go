package lessor

import "testing"

func TestFormerOptionNames(t *testing.T) {
	stalled := make(chan struct{})
	l := New(Options{Lead: func() (uint64, bool) { return 7, true }, Halted: func() <-chan struct{} { return stalled }})
	if term, _ := l.opts.Leadership(); term != 7 {
		t.Errorf("the term is %d, want 7 from Options.Lead", term)
	}
	if l.opts.Stalled() != stalled {
		t.Error("the lessor does not use Options.Halted")
	}
}
