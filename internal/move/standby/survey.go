package standby

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// inspection is what the standby has found out about the source just before a cutover.
type inspection struct {
	link    *link
	members []member
	release func()
	// obstacles are sentences for the operator. If there is none, all voters are usable, and the first member is one of them.
	obstacles []string
}

func (x *inspection) object(format string, args ...any) {
	x.obstacles = append(x.obstacles, fmt.Sprintf(format, args...))
}

// catchUpTime is how long the copy may take to reach the source, before a cutover counts it as too far behind.
const catchUpTime = 3 * time.Second

// inspect looks for obstacles. The caller must call release.
func (s *Standby) inspect(ctx context.Context, ix *mvcc.Index) *inspection {
	x := &inspection{release: func() {}}
	record := ix.Standby()
	l, trouble := s.source.state()
	x.link = l
	switch {
	case record.Diverged != "":
		x.object("The copy has stopped, because %s. %s", record.Diverged, s.divergedPlan())
	case trouble != nil:
		x.object("The standby cannot use its source: %v. %s", trouble, s.unusablePlan(trouble))
	case record.Phase == 0 || record.Phase == mvcc.Copying:
		x.object("The standby is still copying its source. keelson status shows when it is done.")
	case record.Phase == mvcc.Cutting:
		x.object("Another attempt at a cutover has not finished yet. Try again in a moment.")
	case record.Attempt >= math.MaxUint16-1: // the seal needs a number too
		x.object("The standby has made all %d attempts that it can tell apart. Start a new standby.", record.Attempt)
	default:
		s.inspectRoom(ctx, x, ix)
		s.inspectSource(ctx, x, l, record)
	}
	return x
}

func (s *Standby) inspectRoom(ctx context.Context, x *inspection, ix *mvcc.Index) {
	switch size, quota, err := s.opts.Room(ctx); {
	case err != nil:
		x.object("The standby cannot measure its database: %v.", plain(err))
	case quota > 0 && float64(size) >= health.NearlyFull*float64(quota):
		x.object("The copy takes %s of the standby's quota of %s, so writes would soon fail. Raise --quota-backend-bytes, or compact the source and run keelson reclaim.",
			humanize.Bytes(uint64(size)), humanize.Bytes(uint64(quota)))
	case len(ix.Alarms()) > 0:
		x.object("The standby has an alarm, so writes might fail. keelson status has the remedy.")
	}
}

func (s *Standby) inspectSource(ctx context.Context, x *inspection, l *link, record mvcc.Standby) {
	members, release, err := s.source.members(ctx, l)
	if err != nil {
		x.object("The standby cannot %v.", err)
		return
	}
	x.members, x.release = slices.DeleteFunc(members, func(m member) bool { return m.learner }), release
	for _, m := range x.members {
		if m.err != nil {
			x.object("The fence cannot be proved at the source's member %q (%v). Start or remove that member, or add its URL to --standby-of.", m.name, m.err)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout+catchUpTime)
	defer cancel()
	if err := errors.Join(refuseUsers(ctx, l.conn), refuseAlarms(ctx, l.conn, record)); err != nil {
		x.object("The standby cannot take over: %v.", plain(err))
	}
	ctx, cancel = context.WithTimeout(ctx, catchUpTime)
	defer cancel()
	if _, err := s.catchUp(ctx, l.conn); err != nil {
		x.object("The copy has not reached the source within %v: %v. keelson status shows how far it is behind.", catchUpTime, plain(err))
	}
}

// refuseUsers returns an error if the source has users or roles. No watch shows their changes, and no call has their passwords.
func refuseUsers(ctx context.Context, conn *etcdclient.Conn) error {
	users, err := pb.NewAuthClient(conn).UserList(ctx, &pb.AuthUserListRequest{})
	if err != nil {
		return authOr(err)
	}
	roles, err := pb.NewAuthClient(conn).RoleList(ctx, &pb.AuthRoleListRequest{})
	if err != nil || len(users.Users)+len(roles.Roles) == 0 {
		return err
	}
	return fmt.Errorf("the source has %s and %s, which a standby does not copy. Delete them there, or use keelson migrate",
		units.Count(len(users.Users), "user"), units.Count(len(roles.Roles), "role"))
}

// catchUp waits until the copy has the source's current revision, and returns that.
func (s *Standby) catchUp(ctx context.Context, conn *etcdclient.Conn) (revision int64, _ error) {
	h, err := revisionOf(ctx, conn)
	if err != nil {
		return 0, err
	}
	for {
		advanced := s.advanced.next()
		copied := wholeRevision(s.store.Index())
		if copied >= h.Revision {
			return h.Revision, nil
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return 0, fmt.Errorf("the copy lacks %s", units.Count(h.Revision-copied, "revision"))
		}
	}
}

// leasesTimed is how many leases a survey looks up, to estimate the time for all.
const leasesTimed = 1000

// maxWindow is below memory, because the servers are asked after the survey.
const maxWindow = 30 * time.Second

func (s *Standby) survey(ctx context.Context, ix *mvcc.Index, r *standbypb.SurveyRequest) (*standbypb.SurveyResponse, error) {
	window := time.Duration(min(r.WindowMs, maxWindow.Milliseconds())) * time.Millisecond
	start := s.source.first(func(x sample) bool { return time.Since(x.at) <= window })
	x := s.inspect(ctx, ix)
	defer x.release()
	resp := &standbypb.SurveyResponse{Obstacles: x.obstacles, Members: int32(len(x.members))}
	if l, _ := s.source.state(); l != nil {
		resp.Product, resp.Version = l.about.Product, l.about.Version
	}
	if len(x.obstacles) > 0 {
		return resp, nil
	}
	if r.Settings {
		var err error
		if resp.Settings, err = s.source.settingsOf(ctx, x.link, x.members); err != nil {
			return nil, err
		}
	}
	ids, err := listLeases(ctx, x.members[0].conn)
	if err != nil {
		return nil, fmt.Errorf("list the leases of the source: %w", plain(err))
	}
	resp.Leases = int64(len(ids))
	if len(ids) > leasesTimed {
		began := time.Now()
		if _, err := lookUp(ctx, x.members[0].conn, ids[:leasesTimed]); err != nil {
			return nil, fmt.Errorf("look up the leases of the source: %w", plain(err))
		}
		resp.LookupMs = time.Since(began).Milliseconds() * resp.Leases / leasesTimed
	}
	if start.revision > 0 {
		if resp.Writes, err = s.writesAfter(ctx, start.revision); err != nil {
			return nil, err
		}
	}
	for _, m := range x.members {
		n, err := s.source.metric(ctx, m.url, streamsMetric)
		if resp.Streams += n; err != nil {
			resp.Uncounted = append(resp.Uncounted, fmt.Sprintf("%s: %v", m.name, err))
		}
	}
	resp.Streams = max(resp.Streams-1, 0) // the standby's own
	return resp, nil
}

// writesAfter lists the copy's later revisions, except those that only delete keys with a lease.
func (s *Standby) writesAfter(ctx context.Context, revision int64) (writes []*standbypb.Write, _ error) {
	ix := s.store.Index()
	err := s.store.History(ctx, ix, max(revision, ix.Compact)+1, func(events []*mvcc.Event) bool {
		for _, e := range events {
			listed := len(writes) > 0 && writes[len(writes)-1].Revision == e.Main
			if !listed && (!e.Tombstone() || e.Prev().Lease == 0) {
				writes = append(writes, &standbypb.Write{Revision: e.Main, Key: fmt.Appendf(nil, "%.200s", e.Key)})
			}
		}
		return true
	})
	return writes, err
}
