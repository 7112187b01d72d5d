package destination

import (
	"math"
	"strings"
	"testing"
	"time"
)

// FuzzName checks that ParseSnapshotName accepts only the names that Name writes. Otherwise a foreign file could be removed as an
// old backup.
func FuzzName(f *testing.F) {
	f.Add(Snapshot{Cluster: 7, Time: time.UnixMilli(1_700_000_000_123), Revision: 42}.Name(), uint64(7), int64(1_700_000_000_123), int64(42))
	f.Add(Snapshot{Cluster: math.MaxUint64, Revision: math.MaxInt64, Encrypted: true}.Name(), uint64(math.MaxUint64), int64(0), int64(math.MaxInt64))
	f.Fuzz(func(t *testing.T, name string, cluster uint64, ms, revision int64) {
		if b, ok := ParseSnapshotName(name); ok && (b.Name() != name || b.Revision < 0 || strings.Contains(name, "/")) {
			t.Errorf("%q was read as %+v", name, b)
		}
		want := Snapshot{Cluster: cluster, Time: time.UnixMilli(ms % (1 << 45)).UTC(), Revision: revision & math.MaxInt64, Encrypted: len(name)%2 == 0}
		if got, ok := ParseSnapshotName(want.Name()); !ok || got != want {
			t.Errorf("%+v came back as %+v, %v", want, got, ok)
		}
	})
}

// FuzzEndpoint checks that an endpoint keeps only its scheme and host, and that parsing it again changes nothing.
func FuzzEndpoint(f *testing.F) {
	for _, text := range []string{amazon, "S3.example:9000", "http://[::1]:9000/", "https://user:secret@example/bucket"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		u, err := ParseEndpoint(text)
		if err != nil {
			return
		}
		if again, err := ParseEndpoint(u.String()); err != nil || *again != *u || u.User != nil || u.Path != "" {
			t.Errorf("%q was read as %v, and then as %v with error %v", text, u, again, err)
		}
	})
}
