package load

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

func TestLagEndsAtFirstCopyWithTheWrite(t *testing.T) {
	at := func(ms int64) time.Time { return time.UnixMilli(ms) }
	copied := []sighting{{4, at(10)}, {4, at(20)}, {7, at(30)}, {7, at(40)}, {8, at(90)}}
	for _, c := range []struct {
		written sighting
		want    time.Duration
	}{
		{sighting{4, at(5)}, 5 * time.Millisecond},
		{sighting{5, at(12)}, 18 * time.Millisecond},
		{sighting{7, at(35)}, 0}, // the copy had it before the client
		{sighting{8, at(40)}, 50 * time.Millisecond},
	} {
		got := lags([]sighting{c.written}, copied).Quantile(1)
		if (got - c.want).Abs() > c.want/50+time.Microsecond {
			t.Errorf("revision %d has a lag of %v, want %v", c.written.revision, got, c.want)
		}
	}
}

func TestMove(t *testing.T) {
	r := etcdCluster(t)
	for _, spec := range server.MoveSpecs(filepath.Dir(r.Spec.Binary)) {
		t.Run(spec.Name, func(t *testing.T) {
			r.Spec, r.Dir = spec, t.TempDir()
			figures, err := Move()[0].Do(t.Context(), r)
			if err != nil {
				t.Fatal(err)
			}
			for id, figure := range figures {
				if figure <= 0 {
					t.Errorf("%s = %v, want > 0", id, figure)
				}
			}
		})
	}
}
