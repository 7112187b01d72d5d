package server

import "testing"

func TestDefaultBudget(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct{ memory, owner, guest int64 }{{800, 100, 50}, {20, 16, 16}, {1 << 20, 256, 256}} {
		owner, guest := (Environment{OwnsProcess: true}).defaultBudget(c.memory*mib), (Environment{}).defaultBudget(c.memory*mib)
		if owner != c.owner*mib || guest != c.guest*mib {
			t.Errorf("of %d MiB: %d MiB, and %d MiB if embedded; want %d and %d", c.memory, owner/mib, guest/mib, c.owner, c.guest)
		}
	}
}
