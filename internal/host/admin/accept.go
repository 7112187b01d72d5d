package admin

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// Conditions returns the conditions that an entry records. They hold on all hosts, whether or not the store is loaded.
func Conditions(e *catalog.Entry) (list []condition.Condition) {
	if e.State == catalog.Damaged {
		list = append(list, condition.Condition{Name: condition.DamagedEntry, Text: "the store's entry in the catalog is damaged, so no client can connect"})
	}
	if w := e.WentBack; w != nil {
		c := condition.Condition{Name: condition.CatalogWentBack, Since: w.Since, Text: "the catalog lost changes to this store, and those changes have since been repeated"}
		accept := Call("let the store serve again", "accept", e.Name)
		if lost := lostChanges(e); len(lost) > 0 {
			c.Text = "the catalog has lost changes of this store: " + strings.Join(lost, "; ")
			c.Plan = remedy.If("you have repeated the lost changes that you still want", accept).Losing("the other changes")
		} else if e.Lost == 0 { // that command would accept the lost writes too
			c.Plan = remedy.Do(accept)
		}
		list = append(list, c)
	}
	if e.Lost > 0 {
		list = append(list, WritesLost(e.Name, e.Lost))
	}
	if e.ServerCert != "" && e.ServerKey == "" {
		list = append(list, condition.Condition{
			Name: condition.ServerKeyMissing, Text: "the backup had no usable key for the store's server certificate, so its clients see the host's certificate",
			Plan: remedy.Do(Call("set the store's certificate and key again", "set", e.Name, ServerFiles(e.Name)...)),
		})
	}
	return list
}

// WritesLost returns the condition of a store that has lost writes up to a revision.
func WritesLost(name string, revision int64) condition.Condition {
	return condition.Condition{
		Name: condition.WritesLost, Text: fmt.Sprintf("the store has lost acknowledged writes, after clients had seen revision %d", revision),
		Plan: remedy.Do(Call("restore the writes from the backup", "restore", name)).
			OrIf("no backup has them", Call("accept their loss", "accept", name)).Losing("those writes"),
	}
}

// lostChanges describes the changes that would lead from a held entry to the one that was lost.
func lostChanges(e *catalog.Entry) (list []string) {
	if e.WentBack == nil {
		return nil
	}
	seen := e.WentBack.Seen
	if e.WentBack.Missing {
		list = append(list, "create (its entry is written again, but its data may be gone)")
	}
	switch {
	case seen == nil:
		return append(list, "delete --purge")
	case seen.ID != e.ID:
		list = append(list, "delete --purge, and create with the ID "+seen.ID)
	case seen.Location != e.Location:
		list = append(list, "restore or migrate, into "+seen.Location)
	}
	for _, difference := range differences(e, seen) {
		list = append(list, "set "+difference)
	}
	if seen.State != e.State {
		list = append(list, map[catalog.State]string{catalog.Active: "resume", catalog.Suspended: "suspend", catalog.Deleted: "delete"}[seen.State])
	}
	return list
}

// NoteLoss holds a store on all hosts, because its data at a location have lost writes up to a revision.
// It changes nothing if the store has left that location, or if the loss is accepted already. It does not wait for the hosts.
func (s *Service) NoteLoss(ctx context.Context, name, location string, revision int64) error {
	_, err := s.catalog.Update(ctx, name, func(all *catalog.Listing, _ time.Time) (*catalog.Entry, error) {
		e := all.Stores[name]
		if e == nil {
			return nil, nil
		}
		leftLocation := location != e.Location && location != e.LostLocation()
		known := revision <= e.Lost
		alreadyAccepted := revision < e.Raised // this report comes from a host that has noticed the loss late
		if leftLocation || known || alreadyAccepted {
			return e, nil
		}
		e = edited(e)
		e.Lost = revision
		return e, nil
	})
	return err
}

// Accept implements keelson.v1.Stores. It raises the revision first, so that an interruption leaves the store held. In the other order the
// store would serve, and give out revisions again that its clients have seen.
func (s *Service) Accept(ctx context.Context, r *adminpb.StoreRequest) (*adminpb.StoreAcceptResponse, error) {
	held, all, err := s.read(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	if held.Location == "" {
		return nil, wrongState(held)
	}
	if err := s.await(ctx, all); err != nil { // no host may serve the store while its revision is raised
		return nil, unavailable(err)
	}
	raised, err := s.host.Raise(ctx, held)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, status.Errorf(codes.FailedPrecondition, `the data of the store %q is gone: run "keelson store restore %[1]s", `+
			`or "keelson store delete --purge %[1]s"`, r.Name)
	case err != nil:
		return nil, unavailable(err)
	}
	defer s.host.Resumed(r.Name)
	resp, err := s.change(ctx, r.Name, "accepted a loss", func(e *catalog.Entry, _ *catalog.Listing, now time.Time) (*catalog.Entry, error) {
		// The operator has accepted only what was known when the call began, and the raise covers only that.
		moved := e.Location != held.Location
		lostMore := e.Lost > held.Lost && e.Lost >= raised
		switch {
		case !e.Held() && e.Raised >= raised:
			return e, nil
		case moved, lostMore, !sameHold(e.WentBack, held.WentBack):
			return nil, status.Errorf(codes.Aborted, `the store %q has changed meanwhile: see "keelson store show %[1]s", and try again`, r.Name)
		}
		return accepted(e, raised, now), nil
	})
	if err != nil {
		return nil, err
	}
	return &adminpb.StoreAcceptResponse{Store: resp.Store, Changed: resp.Changed, Revision: raised, LostChanges: validAll(lostChanges(held))}, nil
}

func sameHold(a, b *catalog.WentBack) bool {
	return a == b || a != nil && b != nil && a.Since.Equal(b.Since)
}

// accepted returns an entry without its holds. Whatever waits to be dropped gets a new day, also the data of a lost restore. Otherwise the
// next sweep would drop data that the operator has had no time to get back.
func accepted(e *catalog.Entry, raised int64, now time.Time) *catalog.Entry {
	e = edited(e)
	if w := e.WentBack; w != nil {
		if w.Seen != nil && w.Seen.Location != e.Location && !e.HasRetired(w.Seen.Location) {
			e.Retired = append(e.Retired, catalog.Retired{Location: w.Seen.Location})
		}
		for i := range e.Retired {
			e.Retired[i].Since = now
		}
		if e.State == catalog.Deleted {
			e.DeletedAt = now
		}
	}
	e.WentBack, e.Lost, e.Raised = nil, 0, max(e.Raised, raised)
	return e
}

// refilled ends the holds that new data settle. e has its new location. Other lost changes still need an operator.
func refilled(e *catalog.Entry, now time.Time) *catalog.Entry {
	e.Lost, e.Raised = 0, 0
	w := e.WentBack
	if w == nil || w.Seen == nil || w.Seen.ID != e.ID {
		return e
	}
	seen := *w.Seen
	seen.Location = e.Location
	e = accepted(e, 0, now)
	if !catalog.Alike(&seen, e) {
		e.WentBack = &catalog.WentBack{Seen: &seen, Edited: true, Since: w.Since}
	}
	return e
}
