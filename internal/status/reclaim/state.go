package reclaim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/top"
)

// A database has room if a large request fits, or this part of a small quota is free. A server's own rule is the same.
const largeRequest, roomPart = 1536 << 10, 8

var errCorrupt = errors.New("no voter without the alarm CORRUPT has responded: 'keelson status' says what to do")

type member struct {
	*usagepb.OverviewResponse
	name, endpoint string
}

func (m member) id() uint64 { return m.Responder.GetMemberId() }

func (m member) is(role func(*usagepb.Server) bool) bool {
	return slices.ContainsFunc(m.Servers, func(s *usagepb.Server) bool { return s.MemberId == m.id() && role(s) })
}

func (m member) corrupt() bool {
	return slices.ContainsFunc(m.Alarms, func(a *usagepb.RaisedAlarm) bool {
		return a.Type == pb.AlarmType_CORRUPT.String() && (a.MemberId == 0 || a.MemberId == m.id())
	})
}

func (m member) diskFull() bool {
	return slices.ContainsFunc(m.Conditions, func(c *usagepb.Condition) bool { return c.Name == string(condition.DiskFull) })
}

// isStandby relies on the rule that a standby always reports one of these conditions.
func (m member) isStandby() bool {
	return slices.ContainsFunc(m.Conditions, func(c *usagepb.Condition) bool {
		return slices.Contains([]condition.Name{condition.Standby, condition.StandbyBehind, condition.SourceChanged}, condition.Name(c.Name))
	})
}

func (m member) roomAt(size int64) bool {
	return m.QuotaBytes <= 0 || size < m.QuotaBytes-min(largeRequest, m.QuotaBytes/roomPart)
}

func (m member) nearlyFullAt(size int64) bool {
	return m.QuotaBytes > 0 && float64(size) >= health.NearlyFull*float64(m.QuotaBytes)
}

// state is one measurement of a store.
type state struct {
	// databases has one voter for each database that can be defragmented. It is not empty. The leader is last, if it has answered.
	databases []member
	learners  []member
	// absent has the members with a database of their own that have not answered.
	absent []top.Server
	// space is nil for etcd, which cannot count it.
	space *usagepb.SpaceResponse
}

func (r *run) measure(ctx context.Context) (*state, error) {
	overviews, servers, err := r.opts.Servers.WithEtcd().Overviews(ctx)
	if err != nil {
		return nil, err
	}
	s, err := newState(overviews, servers)
	if err != nil {
		return nil, err
	}
	if s.space, err = r.count(ctx, s.leader(), nil); err != nil && status.Code(err) != codes.Unimplemented {
		return nil, fmt.Errorf("add up the keys: %w", err)
	}
	for _, m := range s.databases {
		m.LiveBytes, m.OldBytes = s.space.GetTotal().GetBytes(), s.space.GetTotal().GetOldBytes()
	}
	return s, nil
}

func (r *run) measureAgain(ctx context.Context) error {
	s, err := r.measure(ctx)
	if err == nil {
		r.now = s
	}
	return err
}

func (r *run) count(ctx context.Context, m member, prefix []byte) (space *usagepb.SpaceResponse, err error) {
	err = r.call(ctx, m, func(ctx context.Context, conn top.Conn) error {
		space, err = usagepb.NewUsageClient(conn).Space(ctx, &usagepb.SpaceRequest{Prefix: prefix, Fresh: true})
		return err
	})
	return space, err
}

// newState takes the results of top.Options.Overviews.
func newState(overviews []*usagepb.OverviewResponse, servers []top.Server) (*state, error) {
	switch best := overviews[0]; {
	case best.Responder.GetRestricted():
		return nil, ErrNotRoot
	case !slices.ContainsFunc(best.Servers, (*usagepb.Server).GetLeader):
		return nil, ErrNoLeader
	}
	s := new(state)
	var leaders []member
	for _, server := range servers {
		i := slices.IndexFunc(overviews, func(o *usagepb.OverviewResponse) bool { return o.Responder.GetMemberId() == server.ID })
		if i < 0 {
			s.absent = append(s.absent, server)
			continue
		}
		switch m := (member{overviews[i], string(server.Name), string(server.Endpoint)}); {
		case m.corrupt():
		case m.SizeError != "":
			server.Error = top.Name(m.SizeError)
			s.absent = append(s.absent, server)
		case m.is((*usagepb.Server).GetLearner):
			s.learners = append(s.learners, m)
		case m.is((*usagepb.Server).GetLeader):
			leaders = append(leaders, m)
		default:
			s.databases = append(s.databases, m)
		}
	}
	s.databases = append(s.databases, leaders...)
	switch {
	case len(s.databases) == 0 && len(s.absent) > 0:
		return nil, fmt.Errorf("%s has not reported its size: %s", s.absent[0].Name, s.absent[0].Error)
	case len(s.databases) == 0:
		return nil, errCorrupt
	case slices.ContainsFunc(overviews, (*usagepb.OverviewResponse).GetSharedDatabase):
		// Only the leader knows what the continuous backup still needs.
		shared := s.leader()
		shared.name = "the database"
		s.databases = []member{shared}
		s.absent = nil
	}
	return s, nil
}

// leader returns another voter if the leader has not answered.
func (s *state) leader() member { return s.databases[len(s.databases)-1] }

// ago returns a moment before the measurement, on the server's clock.
func (s *state) ago(d time.Duration) (unixMs int64) {
	return s.leader().Responder.GetNowUnixMs() - d.Milliseconds()
}

// alarms returns the members that an alarm names.
func (s *state) alarms(kind pb.AlarmType) (ids []uint64) {
	for _, a := range s.leader().Alarms {
		if a.Type == kind.String() {
			ids = append(ids, a.MemberId)
		}
	}
	return ids
}

func (s *state) any(holds func(member) bool) bool { return slices.ContainsFunc(s.databases, holds) }

func (s *state) hasRoom() bool {
	return !s.any(func(m member) bool { return !m.roomAt(m.SizeBytes) })
}

// blockedByData reports whether the data leave no room, even without the free space.
func (s *state) blockedByData() bool {
	return s.any(func(m member) bool { return !m.roomAt(m.SizeInUseBytes) })
}

// conditions returns those of the named conditions that hold for a member.
func (m member) conditions(names ...condition.Name) []condition.Condition {
	return slices.DeleteFunc(health.Judge(m.OverviewResponse), func(c condition.Condition) bool { return !slices.Contains(names, c.Name) })
}

// leastSize returns a lower bound for the size of a database without its old versions.
func (s *state) leastSize(m member) int64 {
	if s.space == nil {
		return 0
	}
	const rowOverhead, sparsePages = 256, 2
	old := m.OldBytes + m.Retained.GetBytes() + rowOverhead*(s.space.Total.GetOldVersions()+m.Retained.GetVersions())
	return max(m.LiveBytes, m.SizeInUseBytes-sparsePages*old)
}

// needsCompaction reports whether a condition holds that would end without the old versions. Only that is worth the last minutes
// of history, because watches that lag must then list again.
func (s *state) needsCompaction() bool {
	alarmed := len(s.alarms(pb.AlarmType_NOSPACE)) > 0
	return s.any(func(m member) bool {
		return alarmed && !m.roomAt(m.SizeBytes) && m.roomAt(m.LiveBytes) ||
			m.diskFull() && m.OldBytes >= largeRequest ||
			m.nearlyFullAt(m.SizeBytes) && !m.nearlyFullAt(s.leastSize(m)) ||
			len(m.conditions(condition.OldBytes, condition.NoCompaction)) > 0
	}) && (s.space == nil || s.space.Total.GetOldVersions() > 0)
}
