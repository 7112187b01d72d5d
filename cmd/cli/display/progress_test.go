package display

import (
	"testing"
	"time"
)

func TestMeter(t *testing.T) {
	m := meter{step: "restoring", unit: Rows}
	for _, c := range []struct {
		total, done int64
		want        string
	}{
		{1000, 250, "restoring:  25 %, 250 rows of 1000 rows, 25 rows/s, 31s left"},
		{1000, 1000, "restoring: 100 %, 1000 rows of 1000 rows, 100 rows/s"},
		{0, 50, "restoring: 50 rows, 5 rows/s"},
		{10, 0, "restoring:   0 %, 0 rows of 10 rows, 0 rows/s"},
	} {
		if got := m.text(c.done, c.total, 10*time.Second); got != c.want {
			t.Errorf("%q, want %q", got, c.want)
		}
	}
}
