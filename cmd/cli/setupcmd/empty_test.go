package setupcmd_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
)

func (m *machine) logged(text string) bool {
	m.log.mu.Lock()
	defer m.log.mu.Unlock()
	return strings.Contains(m.log.text.String(), text)
}

// The server's old clients would trust it, so it must not give them an empty store.
func TestServerWithoutItsDataWaits(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"no backup", "the share is not mounted", "relaxed"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			bubble.Test(t, func(t *testing.T) {
				m, backups := inDir(t, "a"), filepath.Join(t.TempDir(), "backups")
				flags := map[string][]string{"the share is not mounted": {"--backup-to", backups}, "relaxed": {"--sync=relaxed"}}[name]
				m.init(flags...).want(t, 0)
				m.serve()
				m.client("put", "greeting", "hello")
				m.here("init", "--empty").want(t, 1, "the server has data")
				m.stop()
				assert.OK(t, os.RemoveAll(backups))
				data := m.state + "/data"
				assert.OK(t, os.Rename(data, data+".away"))

				wantWaiting := func() {
					t.Helper()
					time.Sleep(time.Minute)
					if o := m.call("get", "greeting"); o.code == 0 || !m.logged("keelson init --empty") {
						t.Fatalf("the server does not wait: %+v", o)
					}
				}
				m.serve()
				wantWaiting()
				assert.OK(t, os.RemoveAll(data))
				assert.OK(t, os.Rename(data+".away", data))
				m.wantGreeting()

				m.stop()
				assert.OK(t, os.RemoveAll(backups))
				assert.OK(t, os.RemoveAll(data))
				m.serve()
				m.init(flags...).want(t, 0) // a playbook that runs again allows nothing
				m.here("init", "--empty", "--dry-run").want(t, 0, "Nothing was changed")
				wantWaiting()
				m.here("init", "--empty").want(t, 0, "may now begin")
				assert.Equal(t, m.client("get", "greeting"), "")

				// The permission holds for one store.
				m.stop()
				assert.OK(t, os.RemoveAll(backups))
				assert.OK(t, os.RemoveAll(data))
				m.serve()
				wantWaiting()
			})
		})
	}
}

// All machines are lost, and another store has got the address of one.
func TestAnotherStoreAtTheOldAddressIsNoMember(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		old, other, backups := inDir(t, "old"), inDir(t, "other"), filepath.Join(t.TempDir(), "backups")
		old.init("--backup-to", backups).want(t, 0)
		old.serve()
		old.client("put", "greeting", "hello")
		time.Sleep(time.Minute)
		old.stop()
		other.address = old.address
		other.init().want(t, 0)
		other.serve()
		other.client("get", "greeting")

		m := inDir(t, "new")
		m.init("--backup-to", backups, "--ca", old.state+"/pki/ca-and-key.pem").want(t, 0)
		m.serve()
		m.wantGreeting()
	})
}

// A playbook sets one of three machines up again, as it did the first time. The cluster is idle.
func TestInitFindsLivingMembers(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		a, b, c := inDir(t, "a"), inDir(t, "b"), inDir(t, "c")
		backups := filepath.Join(t.TempDir(), "backups")
		a.init("--backup-to", backups).want(t, 0)
		a.serve()
		for _, m := range []*machine{b, c} {
			m.join(a.invite()).want(t, 0)
			m.serve()
		}
		c.client("put", "greeting", "hello")
		time.Sleep(time.Minute)
		a.stop()

		again := inDir(t, "a")
		again.address = a.address
		refused := func(living string) {
			t.Helper()
			for _, more := range [][]string{nil, {"--from", backups}} {
				o := again.unchanged(func() output {
					return again.init(append(more, "--backup-to", backups, "--ca", b.state+"/pki/ca-and-key.pem")...)
				})
				if o.want(t, 1, living, "keelson join"); strings.Contains(strings.ToLower(o.stderr), "stop") {
					t.Errorf("the refusal advises a stop: %s", o.stderr)
				}
			}
		}
		refused("b at https://" + b.address)
		b.stop() // without a quorum nobody writes to the backup
		refused("(c at https://" + c.address + ")")

		b.serve()
		again.join(b.invite()).want(t, 0)
		again.serve()
		again.wantGreeting()
	})
}
