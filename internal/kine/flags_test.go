package kine

import (
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
)

// kine hides this flag from its help, so TestEveryFlagOfKine cannot find it.
func TestDisableHealthKey(t *testing.T) {
	for _, c := range []Config{ParseConfig([]string{"--disable-health-key"}, nil), ParseConfig(nil, []string{"KINE_DISABLE_HEALTH_KEY=true"})} {
		assert.OK(t, c.parseErr)
		assert.Equal(t, c.DisableHealthKey, true)
	}
	client, _, _ := serve(t, "--endpoint=memory://", "--disable-health-key")
	etcdtest.Create(t, client, "/registry/health", "the key was free")
}
