package cli

import (
	"strings"
	"testing"
	_ "time/tzdata"

	"github.com/keelson-io/keelson/server/history/historypb"
)

func TestMomentIsEchoed(t *testing.T) {
	endpoint := (&rewindServer{keys: []*historypb.Rewound{changedKey("/a/1", 0)}}).serve(t)
	got := run(t, nil, "rewind", "--prefix=/a/", "--to=2020-02-03 05:06 +01:00", endpoint)
	if got.code != 0 || !strings.HasPrefix(got.stderr, "--to is 2020-02-03T04:06:00.000Z") {
		t.Errorf("got %+v, want the time on stderr", got)
	}
	if got := run(t, nil, "rewind", "--prefix=/a/", "--to=309", endpoint); got.code != 0 || got.stderr != "" {
		t.Errorf("got %+v, want no echo of a revision", got)
	}
	for _, to := range []string{"2h ago", "1d", "now"} {
		if got := run(t, nil, "rewind", "--prefix=/a/", "--to", to, "--apply", endpoint); got.code != 2 || !strings.Contains(got.stderr, "not how long ago") {
			t.Errorf("--to %s --apply: got %+v, want a refusal", to, got)
		}
	}
}
