package ship

import (
	"context"
	"math/rand/v2"
	"reflect"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// maxMarkAge limits the time for which a busy store leaves a mark that was deleted or damaged.
const maxMarkAge = 5 * time.Minute

// keepMarking writes an archive.Mark when the members change, and whenever nothing was uploaded for a while.
//
// An empty server watches the place before it restores the store. If an idle store left the place unchanged for Mark.Quiet, that server
// would take it for lost, and start a second copy. The marks have a goroutine of their own, because a store whose uploads are refused
// still serves clients.
func (s *Shipper) keepMarking(ctx context.Context) {
	quiet := archive.QuietTime(s.opts.Interval + s.source.Delay)
	// A mark is due well before the quiet time ends, and well after the next upload of a busy store.
	due, pause := quiet*2/3, min(quiet/6, time.Second)
	var marked []archive.MarkedMember
	var markedAt time.Time
	defer s.source.Marked(nil)
	for wait.Sleep(ctx, pause) {
		id := s.storeID()
		if id == 0 || !s.source.InCharge() {
			marked = nil // another server may write a mark meanwhile
			s.source.Marked(nil)
			continue
		}
		mark := archive.Mark{Tag: rand.Uint64(), Quiet: quiet}
		mark.Cluster, mark.Members = s.source.Members()
		isIdle := min(time.Since(markedAt), time.Since(s.current().putAt)) >= due
		isCurrent := time.Since(markedAt) < maxMarkAge && reflect.DeepEqual(mark.Members, marked)
		if !isIdle && isCurrent {
			continue
		}
		if s.opts.Issuer != nil {
			mark.Issuer = s.opts.Issuer()
		}
		marked, markedAt = mark.Members, time.Now()
		err := archive.PutMark(ctx, s.opts.Place, id, mark)
		if ctx.Err() != nil || s.Failure() != nil { // the uploader reports a place that is away
			s.source.Marked(nil)
		} else {
			s.source.Marked(err)
		}
		if err != nil {
			marked = nil // so a busy store tries again too
			wait.Sleep(ctx, due)
		}
	}
}
