// Package survey gathers the picture of a cluster for a command.
//
// A command asks the servers at their client ports, or with a machine's key at the ports for machines. The second way also reaches
// a server that waits, and needs no valid certificate of a client. A machine that does not answer never makes a survey fail.
package survey

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/top"
)

// Patience is the time that the servers have for their evidence, unless the operator allows more.
const Patience = 5 * time.Second

// Begin returns the evidence that a command has of its own machine.
func Begin(on machine.Machine) *picture.Evidence {
	return &picture.Evidence{Now: on.Now(), Addresses: picture.OwnAddresses(on)}
}

// AsClient adds the answers of the servers at their client ports. It fails if none answers.
func AsClient(ctx context.Context, e *picture.Evidence, o top.Options) error {
	o.ProveFor = o.Timeout
	overviews, servers, err := o.Overviews(ctx)
	if err != nil {
		return err
	}
	e.Overviews = overviews
	for _, s := range servers {
		e.Asked = append(e.Asked, picture.Asked{ID: s.ID, Name: string(s.Name), Endpoint: string(s.Endpoint), Error: string(s.Error)})
	}
	return nil
}

// AsMachine adds the answers of all machines in a directory's record. The servers have the given time for their evidence.
// With 0 they only describe themselves.
func AsMachine(ctx context.Context, e *picture.Evidence, dir *pki.Dir, within time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, within+max(within, Patience))
	defer cancel()
	e.Own = &picture.View{Observer: dir.Self().Name}
	for _, r := range picture.LookAtRecorded(ctx, dir.System(), dir, dir.Machines(), pki.Question{ProveMS: within.Milliseconds()}) {
		e.Own.Others = append(e.Own.Others, r.Observation)
		if o := new(usagepb.OverviewResponse); len(r.Overview) > 0 && proto.Unmarshal(r.Overview, o) == nil {
			e.Overviews = append(e.Overviews, o)
		}
	}
	slices.SortStableFunc(e.Overviews, func(a, b *usagepb.OverviewResponse) int {
		return cmp.Or(leaders(b)-leaders(a), cmp.Compare(b.Revision, a.Revision))
	})
}

// OfMachines returns the picture as the machine of a directory sees it.
func OfMachines(ctx context.Context, dir *pki.Dir) *picture.Picture {
	e := Begin(dir.System())
	AsMachine(ctx, e, dir, Patience)
	return picture.Compose(*e)
}

// leaders returns 1 if a server knows a leader, and otherwise 0.
func leaders(o *usagepb.OverviewResponse) int {
	if slices.ContainsFunc(o.Servers, (*usagepb.Server).GetLeader) {
		return 1
	}
	return 0
}
