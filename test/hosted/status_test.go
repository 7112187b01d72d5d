package hosted

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

func TestStatusOfHost(t *testing.T) {
	t.Parallel()
	m := newMishap(t, 1, "--idle-time=50ms")
	m.create("red", "idle")
	defer m.stay("red")()
	for _, way := range []string{socket, m.as("admin")} {
		way += " --dial-timeout=1m"
		await.Success(t, "the age of the backup", func(context.Context) error {
			out, err := m.shell("keelson status" + way)
			if !strings.Contains(out, "The oldest continuous backup") || !strings.Contains(out, "complete for 1 of 1 unloaded store") {
				return fmt.Errorf("got %s", out)
			}
			return err
		})
		m.paste("keelson top --once" + way + " | grep red")
		if _, err := m.shell("keelson status --report=r.tgz" + way); err == nil || !strings.Contains(err.Error(), "--report is for a server") {
			t.Errorf("--report with%s: %v", way, err)
		}
	}
}

func TestUnusableFilesOfHost(t *testing.T) {
	t.Parallel()
	m := newBare(t)
	for _, c := range []struct {
		file    string
		content []byte
	}{{"admin-ca.crt", []byte("torn")}, {"admin-ca.crt", []byte(m.CA.PEM())}, {"host.key", nil}} {
		sound, err := os.ReadFile(m.File(c.file))
		assert.OK(t, errors.Join(err, os.WriteFile(m.File(c.file), c.content, 0o600)))
		repair := m.repairing(remedy.ActionCorrect, m.File(c.file), func() error { return os.WriteFile(m.File(c.file), sound, 0o600) })
		if unusable := m.awaitIn("status", "certificate_unusable", ""); c.file == "host.key" { // a server's own check finds that, and has its tests
			assert.OK(t, os.WriteFile(m.File(c.file), sound, 0o600))
		} else {
			m.follow(unusable, repair)
		}
		m.seeEnd("certificate_unusable", "")
	}
}
