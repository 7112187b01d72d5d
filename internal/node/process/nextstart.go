package process

import (
	"context"

	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/nameplate"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// NextStart returns the reasons for which a stopped server would not start with these settings. It runs the proofs that a running server
// has for its restart, and changes nothing.
func NextStart(ctx context.Context, o config.Options, site remedy.Site) []nameplate.Condition {
	stopped := newSettingsProof(o, Host{})
	stopped.stopped = true
	found := stopped.prove(ctx, condition.Full).Against
	if hasFiles(&o) && len(found) == 0 {
		found = directoryProof{Dirs: datastore.Dirs(&o)}.prove(ctx, condition.Full).Against
	}
	for i, c := range found {
		if len(c.Plan) > 0 {
			steps := append(c.Plan[0].Steps[:len(c.Plan[0].Steps):len(c.Plan[0].Steps)], remedy.Start())
			found[i].Plan = remedy.Do(steps...).At(site)
		}
	}
	return shownConditions(found)
}
