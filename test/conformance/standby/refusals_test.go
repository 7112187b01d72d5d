package standby

import (
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// checkUnusable checks that a standby copies nothing from the source, and that its status has the words.
func checkUnusable(t *testing.T, source *server, words ...string) {
	t.Helper()
	standby := prepareStandby(t, source)
	standby.start()
	standby.awaitStatus(append(words, `"source_unusable"`)...)
	standby.checkRefused(words[0], ignoreClients)
	if state := standby.state(); state.Revision != 0 {
		t.Errorf("the standby has a copy: %v", state)
	}
}

func testAuthentication(t *testing.T, e etcd) {
	source := e.start(t)
	standby := startStandby(t, source)
	ctx := limited(t)
	_, err := source.client.UserAdd(ctx, "root", "secret")
	assert.OK(t, err)
	_, err = source.client.UserGrantRole(ctx, "root", "root")
	assert.OK(t, err)
	standby.checkRefused("1 user", ignoreClients)

	_, err = source.client.AuthEnable(ctx)
	assert.OK(t, err)
	checkUnusable(t, source, "authentication", "keelson migrate")
}

func TestKine(t *testing.T) {
	t.Parallel()
	endpoint := "--endpoint=sqlite://" + filepath.Join(t.TempDir(), "state.db")
	kine := launch.Run(t, launch.Options{Binary: "kine", Syntax: launch.Kine, Flags: []string{endpoint}})
	checkUnusable(t, connect(t, kine), "kine", "keelson migrate")
}
