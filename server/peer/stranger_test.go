package peer

import (
	"io"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/keelson-io/keelson/test/bubble"
)

// A name that first leads to another member, and later to the right one, is reached. The first server stays up.
func TestHangsUpOnStranger(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		stranger, right := start(t, memberOptions{GuardOptions: GuardOptions{Self: other + 1}}), start(t, memberOptions{})
		l := bubble.Listen(t, "127.0.0.1:0")
		var accepted atomic.Int32
		go func() {
			for {
				from, err := l.Accept()
				if err != nil {
					return
				}
				target := right
				if accepted.Add(1) <= 3 { // one connection for each link
					target = stranger
				}
				to, err := bubble.Dialer(t)(t.Context(), strings.TrimPrefix(target.url, "http://"))
				if err != nil {
					from.Close()
					continue
				}
				go func() { _, _ = io.Copy(to, from); to.Close() }()
				go func() { _, _ = io.Copy(from, to); from.Close() }()
			}
		}()
		n, _ := network(t, nil, "http://"+l.Addr().String())
		reach(t, n, right, 1)
	})
}
