package peer

import "testing"

func TestFormerOptionNames(t *testing.T) {
	var reporter uint64
	n := NewNetwork(NetworkOptions{Unbegun: func() bool { return true }, Begun: func(by uint64) { reporter = by }})
	defer n.Close()
	if n.o.LostData(7); reporter != 7 || !n.o.AwaitsFirstEntry() {
		t.Error("the network does not use NetworkOptions.Begun and Unbegun")
	}
	if !NewGuard(GuardOptions{Begun: func(uint64) bool { return true }}).o.HadEntries(7) {
		t.Error("the guard does not use GuardOptions.Begun")
	}
}
