package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
)

// progress says how many bytes of a snapshot have arrived. Both numbers are 0 before the first one.
type progress struct{ done, total int64 }

func (p progress) String() string {
	switch done, total := humanize.Bytes(uint64(p.done)), humanize.Bytes(uint64(p.total)); {
	case p.done == 0:
		return "is waiting for a snapshot"
	case p.done < p.total:
		return fmt.Sprintf("has downloaded %s of a snapshot of %s", done, total)
	default:
		return "is writing a snapshot of " + total
	}
}

// download returns a checked snapshot in a file without a name. It uses a connection of its own, so that no client waits behind it.
func (s *Standby) download(ctx context.Context, l *link) (_ *etcdfile.File, err error) {
	conn, err := s.source.dialer.Open(l.url)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	h, err := revisionOf(ctx, conn)
	if err != nil {
		return nil, err
	}
	if h.ClusterId != l.about.cluster {
		return nil, otherCluster(h.ClusterId, l.about.cluster)
	}
	from := sender{link: l, conn: conn, member: h.MemberId}
	room, err := s.roomOf(ctx, from)
	if err != nil {
		return nil, err
	}
	to, err := newScratch(s.opts.Dir())
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			to.file.Close()
		}
	}()
	if err := s.receive(ctx, from, to, room); err != nil {
		return nil, err
	}
	return etcdfile.FromFile(to.file, etcdfile.Options{NeedHash: true})
}

// sender is the member that sends a snapshot on conn. Only that member grows.
type sender struct {
	link   *link
	conn   *etcdclient.Conn
	member uint64
}

// status prefers the link's connection, where the call does not wait behind the snapshot. Behind a load balancer that may lead elsewhere.
func (s sender) status(ctx context.Context) (*pb.StatusResponse, error) {
	quickly, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if st, err := pb.NewMaintenanceClient(s.link.conn).Status(quickly, &pb.StatusRequest{}); err == nil && st.GetHeader().GetMemberId() == s.member {
		return st, nil
	}
	return pb.NewMaintenanceClient(s.conn).Status(ctx, &pb.StatusRequest{})
}

const etcdDefaultQuota = 2 << 30

// room is the space of an etcd at the start of a download. While etcd sends a snapshot, it cannot reuse many of the pages that it frees.
// So writes make it grow in spite of compactions. free is 0 if the download needs no guard.
type room struct{ size, inUse, free int64 }

func (s *Standby) roomOf(ctx context.Context, from sender) (room, error) {
	if from.link.about.Product != productEtcd {
		return room{}, nil
	}
	st, err := from.status(ctx)
	if err != nil {
		return room{}, err
	}
	quota, err := s.source.quotaOf(ctx, from.link.url, productEtcd, st)
	if err != nil {
		s.opts.Logger.Warn("the source does not tell its quota, so the standby assumes etcd's default of 2 GiB", "error", err)
		quota = etcdDefaultQuota
	}
	return room{size: st.DbSize, inUse: st.DbSizeInUse, free: max(quota-st.DbSizeInUse, 0)}, nil // it may have no quota, or be full already
}

const (
	// The first download gets downloadTime, and a second for each assumedSpeed bytes.
	downloadTime, assumedSpeed = 30 * time.Second, 20 << 20
	// maxExtension is the factor by which the time of the next download may grow.
	maxExtension = 4
)

// receive writes a snapshot to a file, and keeps it from filling the source's quota.
//
// The standby ends a download that has cost half of the free quota. But it cannot if the network or this process stalls. So the call
// has a deadline, which the source keeps by itself. A download that was only slow gives the next one more time, as far as the growth allows.
func (s *Standby) receive(ctx context.Context, from sender, to io.Writer, r room) error {
	var arrived time.Time
	download := func(ctx context.Context) error {
		_, err := etcdclient.Download(ctx, from.conn, to, func(done, total int64) {
			arrived = time.Now()
			s.copying.Store(&progress{done, total})
		})
		return err
	}
	if r.free == 0 {
		return download(ctx)
	}
	allowed := cmp.Or(s.nextDownload, downloadTime+time.Duration(r.size/assumedSpeed)*time.Second)
	began := time.Now()
	bounded, cancel := context.WithTimeout(ctx, allowed)
	defer cancel()
	var grown int64
	var guard errgroup.Group
	guard.Go(contain.Task(ctx, func() (err error) {
		defer cancel()
		grown, err = guardQuota(bounded, from, r)
		return err
	}))
	err := download(bounded)
	cancel()
	switch tooMuch := guard.Wait(); {
	case err == nil:
		s.nextDownload = 0
		return nil
	case tooMuch != nil:
		return tooMuch
	case time.Since(began) < allowed:
		return err
	case arrived.Before(began.Add(allowed / 2)):
		return fmt.Errorf("the download has stalled, and was ended after %v. Check the network to the source", allowed)
	}
	spared := r.free / 4 // even if the next download stalls
	s.nextDownload = time.Duration(float64(allowed) * min(maxExtension, float64(r.free-spared)/float64(max(grown, 1)))).Round(time.Second)
	return fmt.Errorf("the download took longer than %v, which protects the source's quota. The next one may take %v", allowed, s.nextDownload)
}

var errSourceGrows = errors.New("the source has used up half of its free quota during the download, and etcd cannot reuse all space meanwhile. " +
	"Raise its --quota-backend-bytes, or use a faster network")

// guardQuota returns by how many bytes the source has grown when ctx ends. It returns errSourceGrows as soon as that is too much.
func guardQuota(ctx context.Context, from sender, r room) (grown int64, _ error) {
	for wait.Sleep(ctx, pollEvery) {
		if st, err := from.status(ctx); err == nil {
			grown = max(grown, st.DbSizeInUse-r.inUse)
		}
		if grown > r.free/2 {
			return grown, errSourceGrows
		}
	}
	return grown, nil
}
