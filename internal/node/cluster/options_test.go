package cluster

import (
	"testing"

	"github.com/keelson-io/keelson/server/config"
	kt "github.com/keelson-io/keelson/test/kinetest"
)

func TestNoDirectIOReachesTheLog(t *testing.T) {
	for arg, want := range map[string]bool{"--name=a": false, "--no-direct-io": true} {
		flags, _, err := config.Load(config.Input{Args: []string{arg}})
		kt.OK(t, err)
		kt.Equal(t, raftOptions(FlagsOf(&flags), "", "", nil).NoDirectIO, want)
	}
}
