package conditions

import (
	"testing"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/operator"
)

// TestMixedWithRelease stops a member of each version, as an upgrade does. While n0 is down, only servers of 0.5 report.
func TestMixedWithRelease(t *testing.T) {
	t.Parallel()
	const released = "keelson-65f42a83"
	all := clusterOf(t, keelson, released, released)
	all[0].put("k", 1)
	all[0].wantScreen("All is well")
	for _, c := range []struct{ stopped, asked *server }{{all[2], all[0]}, {all[0], all[1]}} {
		c.asked.awaitStatus(status.sound)
		c.stopped.stop()
		c.asked.wantScreen("Serving:  yes, with 2 of 3 servers", "Warning: "+c.stopped.Name+" ", "(member_away)", "Not well")
		plan := c.asked.awaitStatus(func(st status) bool { return st.has(condition.MemberAway) }).find(condition.MemberAway).Plan
		operator.Follow(t, condition.MemberAway, plan[0], situation{server: c.asked}.everyHand())
		assert.Equal(t, len(c.asked.awaitStatus(status.sound).Members), 3)
		c.stopped.ready().wantKey("k")
	}
}
