package cluster

import (
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestNoDirectIOReachesTheLog(t *testing.T) {
	for arg, want := range map[string]bool{"--name=a": false, "--no-direct-io": true} {
		flags, _, err := config.Load(config.Input{Args: []string{arg}})
		assert.OK(t, err)
		assert.Equal(t, raftOptions(FlagsOf(&flags), "", "", nil).NoDirectIO, want)
	}
}
