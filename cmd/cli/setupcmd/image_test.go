package setupcmd

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/livecopy"
)

// The image has the certificates too, so nothing on the machine knows of the other two.
func TestImageFromBeforeTheJoins(t *testing.T) {
	slow.Test(t)
	bubble.Test(t, func(t *testing.T) {
		s, image := newSite(t, ""), t.TempDir()
		a, b, c := s.machine("a").found(), s.machine("b"), s.machine("c")
		client := a.issue("client", t.TempDir())
		a.stop()
		assert.OK(t, livecopy.CopyFS(image, os.DirFS(a.dir)))
		a.start().awaitVoters("a")
		b.join(a)
		c.join(a)
		c.awaitVoters("a b c")
		assert.OK(t, c.try(client))

		for _, pause := range []time.Duration{0, 700 * time.Millisecond, 1400 * time.Millisecond} { // the others call every two seconds
			a.stop()
			assert.OK(t, os.RemoveAll(a.dir))
			assert.OK(t, livecopy.CopyFS(a.dir, os.DirFS(image)))
			time.Sleep(10*time.Second + pause)
			a.start().awaitVoters("a b c")
			if log := a.log.String(); !comesFirst(log, "runs on an old copy", "this server is a member") {
				t.Fatalf("the old copy has served before it met the others:\n%s", log)
			}
		}
	})
}

func comesFirst(text, first, second string) bool {
	before, _, _ := strings.Cut(text, second)
	return strings.Contains(before, first)
}
