package architecture

import (
	"regexp"
	"strings"
	"testing"
)

func TestOneFixtureBeginsBubbles(t *testing.T) {
	direct := regexp.MustCompile(`\bsynctest\.Test\(`)
	eachFile(t, func(path, text string) {
		if direct.MatchString(text) && !strings.HasPrefix(path, "test/kit/simtime/") {
			t.Errorf("%s may crash under the race detector: call simtime.Test in place of synctest.Test", path)
		}
	}, ".go")
}
