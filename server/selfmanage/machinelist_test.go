package selfmanage

import (
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestSizeFor(t *testing.T) {
	var plain, witnessed []int
	for machines := range 7 {
		plain, witnessed = append(plain, SizeFor(machines, false)), append(witnessed, SizeFor(machines, true))
	}
	assert.Equal(t, fmt.Sprint(plain, witnessed), "[1 1 1 3 3 5 5] [1 1 2 3 3 5 5]")
}

func TestResizeGrowsOnlyOntoRunningMachines(t *testing.T) {
	for _, c := range []struct {
		staying, wanted int
		running         string
		want            int
	}{
		{3, 1, "abc", 3}, {4, 1, "abc", 3}, {3, 1, "abd", 1}, {2, 1, "ab", 1},
		{3, 3, "", 3}, {4, 5, "abcd", 4}, {2, 3, "ab", 2}, {0, 3, "", 1},
	} {
		r := MachineList{Peers: peersOf("abcde"), Staying: c.staying}
		if got := r.Resize(c.wanted, false, func(p Peer) bool { return strings.Contains(c.running, p.Name) }); got != c.want {
			t.Errorf("%+v gives %d", c, got)
		}
	}
}

func TestSpareSaysWhatItWaitsFor(t *testing.T) {
	whole, gap := surveyOf(led("a", 1), empty(1), empty(1), nil), surveyOf(led("a", 1), nil, empty(1), nil)
	assert.Fails(t, whole.Spare(3, 3), "this machine is a spare")
	assert.Fails(t, whole.Spare(2, 3), "about to grow to 3 voters")
	assert.Fails(t, gap.Spare(2, 3), "running too: b. Start")
}
