package logging

import (
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// TestReminder checks that a failure is logged immediately, and then once a minute. A failure that ends and recurs is logged immediately.
func TestReminder(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var r Reminder
		// fail reports one failure per second, cycling through reasons.
		fail := func(seconds int, reasons ...string) (lines int) {
			for i := range seconds {
				if r.Due(reasons[i%len(reasons)]) {
					lines++
				}
				time.Sleep(time.Second)
			}
			return lines
		}
		expect := func(when string, lines, want int) {
			t.Helper()
			if lines != want {
				t.Errorf("%s: %d lines, want %d", when, lines, want)
			}
		}
		expect("150 s", fail(150, "refused"), 3)
		expect("another reason", fail(1, "timeout"), 1)
		r.Over()
		expect("it comes again", fail(1, "timeout"), 1)
		expect("other ports", fail(10, "from port 1234", "from port 56789"), 1)
		var many []string
		for i := range 100 {
			many = append(many, strings.Repeat("x", i))
		}
		r.Over()
		expect("other texts each time", fail(59, many...), maxLines)
	})
}

func TestLatestEndsWithTheCurrentReason(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var l LatestReminder
		for i, step := range []struct {
			after  time.Duration
			reason string
			want   bool
		}{{0, "a 1", true}, {time.Second, "b", false}, {changePause, "b", true}, {changePause, "a 1", true}, {changePause, "a 2", false}, {Every, "a 3", true}} {
			time.Sleep(step.after)
			if got := l.Due(step.reason); got != step.want {
				t.Errorf("step %d: got %t", i, got)
			}
		}
	})
}
