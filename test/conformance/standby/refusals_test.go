package standby

import (
	"flag"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
)

var released = flag.String("released", "d69cb284", "the releases without --standby-of that TestOldSourceKeelson tries, separated by spaces")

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

// A released Keelson does not honour the fence. Once it is upgraded, the same standby takes over.
func TestOldSourceKeelson(t *testing.T) {
	for version := range strings.FieldsSeq(*released) {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			source := connect(t, launch.Run(t, launch.Options{Binary: "keelson-" + version}))
			source.put("key", "")
			standby := startStandby(t, source)
			standby.checkRefused("earlier release", ignoreClients)
			source.put("unfenced", "")

			assert.OK(t, source.Stop())
			source.Binary = "keelson"
			source.start()
			standby.awaitCutover(ignoreClients)
			checkSameHistory(t, standby, source, 1)
			assert.OK(t, source.fenced(limited(t)))
		})
	}
}
