package standby

import (
	"context"
	"errors"
	"fmt"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/client/etcdclient"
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
	limit, err := s.growthLimit(ctx, from)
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
	g, ctx := errgroup.WithContext(ctx)
	downloading, downloaded := context.WithCancel(ctx)
	defer downloaded()
	g.Go(contain.Task(ctx, func() error { return guardQuota(downloading, from, limit) }))
	g.Go(contain.Task(ctx, func() error {
		_, err := etcdclient.Download(ctx, conn, to, func(done, total int64) { s.copying.Store(&progress{done, total}) })
		downloaded()
		return err
	}))
	if err := g.Wait(); err != nil {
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

// growthLimit returns how many bytes the source may have in use during a download, or 0 for any number. While etcd sends a snapshot, it
// cannot reuse many of the pages that it frees. So writes make it grow in spite of compactions. A download may cost it half of its free quota.
func (s *Standby) growthLimit(ctx context.Context, from sender) (int64, error) {
	if from.link.about.Product != productEtcd {
		return 0, nil
	}
	st, err := from.status(ctx)
	if err != nil {
		return 0, err
	}
	quota, err := s.source.quotaOf(ctx, from.link.url, productEtcd, st)
	if err != nil {
		s.opts.Logger.Warn("the source does not tell its quota, so the standby assumes etcd's default of 2 GiB", "error", err)
		quota = etcdDefaultQuota
	}
	if quota <= st.DbSizeInUse {
		return 0, nil // the source has no quota, or is full already
	}
	return st.DbSizeInUse + (quota-st.DbSizeInUse)/2, nil
}

var errSourceGrows = errors.New("the source has used up half of its free quota during the download, and etcd cannot reuse all space meanwhile. " +
	"Raise its --quota-backend-bytes, or use a faster network")

// guardQuota returns errSourceGrows if the source passes the result of growthLimit before ctx ends.
func guardQuota(ctx context.Context, from sender, limit int64) error {
	for limit > 0 && wait.Sleep(ctx, pollEvery) {
		if st, err := from.status(ctx); err == nil && st.DbSizeInUse > limit {
			return errSourceGrows
		}
	}
	return nil
}
