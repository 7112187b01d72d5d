package equals

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// tooOld reports whether a server in the roster shows a release before 0.6. Only 0.1 to 0.3 do. 0.4 and 0.5 describe themselves exactly
// as 0.6 does, so they pass. They can apply all that this release writes.
func tooOld(s drivers.Server) bool {
	t := traitsOf(s)
	return t.GetVersion() == "" && !t.GetExactQuotas()
}

// checkVersions keeps a server from starting beside one that is too old. It runs before this server has written anything.
//
// The roster lists a killed server for drivers.PresenceTTL. So an old server counts as running only if it is listed for longer.
func (e *Group) checkVersions(ctx context.Context) error {
	began := time.Now()
	for waits := false; ; waits = true {
		overdue := time.Since(began) > drivers.PresenceTTL
		servers, err := e.db.Announce(ctx, drivers.Server{Leaving: true}) // this reads the roster without joining it
		i := slices.IndexFunc(servers, tooOld)
		switch {
		case err != nil || i < 0:
			return err
		case overdue:
			return release.TooOld(fmt.Sprintf("the server %x on this database", servers[i].ID))
		case !waits:
			e.logger.Info("a server of an old release has just used this database: waiting to see whether it still runs", "at-most", drivers.PresenceTTL)
		}
		if !wait.Sleep(ctx, time.Second) {
			return ctx.Err()
		}
	}
}
