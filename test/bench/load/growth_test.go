package load

import (
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/bench/server"
)

// Each load of Growth passes its checks and returns all its figures.
func TestGrowth(t *testing.T) {
	t.Parallel()
	bin, err := filepath.Abs("../../../.build/bin")
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range Growth() {
		r := nullRun(t)
		r.Spec, r.Scale, r.Ops = server.GrowthSpecs(bin)[0], 0.0001, 0
		figures, err := l.Do(t.Context(), r)
		if err != nil {
			t.Fatalf("%s: %v", l.Name, err)
		}
		for _, m := range l.Measures {
			if figures[m.ID] <= 0 {
				t.Errorf("%s = %v, want > 0", m.ID, figures[m.ID])
			}
		}
	}
}
