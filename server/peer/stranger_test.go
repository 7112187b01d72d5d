package peer

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/relay"
)

// A name that first leads to another member, and later to the right one, is reached. The first server stays up.
func TestHangsUpOnStranger(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		stranger, right := start(t, memberOptions{GuardOptions: GuardOptions{Self: other + 1}}), start(t, memberOptions{})
		l := bubble.Listen(t, "127.0.0.1:0")
		var accepted atomic.Int32
		dial := bubble.Dialer(t)
		(&relay.Relay{Dial: func(ctx context.Context) (net.Conn, error) {
			target := right
			if accepted.Add(1) <= 3 { // one connection for each link
				target = stranger
			}
			return dial(ctx, strings.TrimPrefix(target.url, "http://"))
		}}).Start(t, l)
		n, _ := network(t, nil, "http://"+l.Addr().String())
		reach(t, n, right, 1)
	})
}
