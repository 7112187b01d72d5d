package process

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/loss"
	"github.com/keelson-io/keelson/internal/node/equals"
)

// lossRemedy says how to end the condition writes_lost.
func (p *Process) lossRemedy() string {
	if p.hosting != nil {
		return fmt.Sprintf(`Run "keelson store restore %s", or go on without those writes: "keelson store accept %[1]s"`, p.tenant.Name)
	}
	return fmt.Sprintf(`Restore a backup that has those writes, or go on without them: `+
		`"keelson datastore accept --datastore URL --datastore-name %s"`, p.opts.DatastoreName)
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
