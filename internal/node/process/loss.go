package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/loss"
	"github.com/keelson-io/keelson/internal/node/equals"
	"github.com/keelson-io/keelson/internal/restore"
	"github.com/keelson-io/keelson/server/config"
)

// lossRemedy says how to end the condition writes_lost.
func (p *Process) lossRemedy() string {
	if p.hosting != nil {
		return fmt.Sprintf(`Run "keelson store restore %s", or go on without those writes: "keelson store accept %[1]s"`,
			p.tenant.Name+" "+AdminFlag(p.hosting.own.opts))
	}
	return fmt.Sprintf(`Restore a backup that has those writes, or go on without them: "keelson datastore accept %s"`,
		condition.Command(restore.DataFlags(&p.opts)...))
}

// AdminSocket returns the path of a host's admin socket.
func AdminSocket(o config.Options) string {
	return cmp.Or(o.AdminSocket, filepath.Join(o.DataDir, "admin.sock"))
}

// AdminFlag returns the flag that leads keelson store to a host, for a shell.
func AdminFlag(o config.Options) string {
	return condition.Command("--admin-socket=" + restore.Absolute(AdminSocket(o)))
}

// awaitSettled takes the error of store.Open. If the database has lost writes, a plain server waits until an operator has decided,
// because a server that exits would only be restarted. The result is then loss.ErrSettled.
func (p *Process) awaitSettled(ctx context.Context, failed error) error {
	lost, ok := errors.AsType[*loss.Error](failed)
	if !ok || p.hosting != nil {
		return failed
	}
	p.refused = true
	if err := p.openLobby(ctx); err != nil {
		return err
	}
	p.sayWaiting(lost.Error() + ". " + p.lossRemedy())
	return p.group.(*equals.Group).AwaitSettled(ctx)
}
