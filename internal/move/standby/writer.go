package standby

import (
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A request to the log ends with the first whole revision that reaches requestBytes. A change counts changeBytes more than its data.
const (
	requestBytes = 1 << 20
	changeBytes  = 256
)

func sizeOf(changes []mvcc.Event) (bytes int) {
	for i := range changes {
		bytes += changeBytes + len(changes[i].Key) + len(changes[i].Value)
	}
	return bytes
}

// writer gathers changes into requests. A request fails if anything else has changed the copy, so two writers never mix.
type writer struct {
	standby *Standby
	// conn is where unknown leases are looked up. It is nil if the copy already has all that can be known.
	conn  *etcdclient.Conn
	next  *mvcc.Mirror
	bytes int
	limit int
}

func (s *Standby) newWriter(ix *mvcc.Index, conn *etcdclient.Conn) *writer {
	w := &writer{standby: s, conn: conn, next: &mvcc.Mirror{Expect: ix.Standby(), After: ix.Rev}, limit: requestBytes}
	if o := s.opts.Source; o != nil {
		w.limit = o.Machine.Size(requestBytes)
	}
	return w
}

// add takes the next change. It may commit the earlier revisions. It never splits a revision, because a crash between the two requests
// would leave half of a transaction in the copy.
func (w *writer) add(ctx context.Context, c mvcc.Event) error {
	if n := len(w.next.Changes); w.bytes >= w.limit && c.Main != w.next.Changes[n-1].Main {
		if err := w.flush(ctx); err != nil {
			return err
		}
	}
	w.next.Changes = append(w.next.Changes, c)
	w.bytes += sizeOf(w.next.Changes[len(w.next.Changes)-1:])
	return nil
}

// flush commits the changes so far, which must end with a whole revision.
func (w *writer) flush(ctx context.Context) (err error) {
	m := w.next
	if len(m.Changes) == 0 {
		return nil
	}
	if w.conn != nil {
		if m.Leases, err = lookUp(ctx, w.conn, unknownLeases(w.standby.store.Index(), m.Changes)); err != nil {
			return err
		}
	}
	w.next, w.bytes = &mvcc.Mirror{Expect: m.Expect, After: m.Changes[len(m.Changes)-1].Main}, 0
	return w.standby.commit(ctx, m)
}

func unknownLeases(ix *mvcc.Index, changes []mvcc.Event) (ids []int64) {
	for i := range changes {
		if id := changes[i].Lease; id != 0 && ix.Lease(id) == nil {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}
