package setupcmd_test

import (
	"context"
	"os"
	"testing"

	"filippo.io/age"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// A kill leaves the files that exist at that moment. The test looks whenever init calls systemctl, which it does during its checks too.
func TestInitKeepsSecretsOutOfTemporaryFiles(t *testing.T) {
	slow.Test(t)
	m, backups, temp := withPackage(t, "a"), t.TempDir(), t.TempDir()
	key, err := age.GenerateHybridIdentity()
	assert.OK(t, err)
	identity := write(t, m.path("root/key"), key.String()) // the service's sandbox hides it, so init makes a copy
	t.Setenv("TMPDIR", temp)
	m.prepare = func(p *command.Program) {
		p.Systemctl = func(ctx context.Context, args ...string) (string, error) {
			if left, err := os.ReadDir(temp); err != nil || len(left) > 0 {
				t.Errorf("a kill during systemctl %s would leave %v (%v)", args[0], left, err)
			}
			return m.systemd.Systemctl(ctx, args...)
		}
	}
	m.init("--backup-to", backups, "--backup-recipient", key.Recipient().String(), "--backup-identity-file", identity).
		want(t, 0, "gets a copy", "\n  "+m.settings+"/backup-identity\n")
}
