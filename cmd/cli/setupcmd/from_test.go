package setupcmd_test

import (
	"os"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A migration fails if its source takes a write, and init then asks for the same command again. That run must not accept the old copy.
func TestInitRefusesAnOutdatedCopy(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for name, later := range map[string][]string{
		"a delete":       {"del", "b"},
		"the same value": {"put", "b", "2"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			old, m := inDir(t, "old"), inDir(t, "new")
			old.init().want(t, 0)
			old.serve()
			old.client("put", "a", "1")
			old.client("put", "b", "2")
			pki := old.state + "/pki/"
			flags := []string{"--from=https://" + old.address, "--cacert=" + pki + "ca.crt", "--cert=" + pki + "admin.crt", "--key=" + pki + "machine.key", "--quiet-time=0s"}
			for range 2 { // the second run accepts the copy, because the source has not changed
				m.init(flags...).want(t, 0)
				assert.OK(t, os.Rename(m.settings+"/keelson.yaml", m.settings+"/keelson.yaml.unfinished"))
			}
			old.client(later...)
			m.init(flags...).want(t, 1, "does not match the source", "To copy the data again")
		})
	}
}
