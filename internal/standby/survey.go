package standby

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/server/health"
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
		human.Count(len(users.Users), "user"), human.Count(len(roles.Roles), "role"))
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
			return 0, fmt.Errorf("the copy lacks %s", human.Count(h.Revision-copied, "revision"))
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

const (
	// A page of the proof ends at one of these limits. Small pages do not hold up the source's other clients.
	pageKeys  = 1000
	pageBytes = 2 << 20
	// pageAttempts limits how often one page is tried at a newer revision, because a compaction has passed its own.
	pageAttempts = 3
	// proofLasts is how long a cutover relies on a proof.
	proofLasts = 10 * time.Minute
)

// prove compares all keys at the copy's revision. HashKV would stall the source's writes, and differs unless both are compacted alike.
func (s *Standby) prove(ctx context.Context) (*standbypb.ProveResponse, error) {
	l, err := s.source.connected(s.record().Source)
	if err != nil {
		return nil, err
	}
	conn, err := s.source.dialer.Open(l.url) // no client shall wait behind a page
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	running := new(time.Time) // too old for a cutover
	s.proved.Store(running)
	resp, err := s.compare(ctx, conn)
	if d, ok := errors.AsType[divergence](err); ok {
		return nil, errors.Join(d, s.recordDivergence(ctx, d))
	}
	if err != nil {
		return nil, fmt.Errorf("compare the copy with the source: %w", plain(err))
	}
	// A watch that has begun meanwhile has reset s.proved. The source may have gone back before that watch, so this proof does not count.
	s.proved.CompareAndSwap(running, new(time.Now()))
	return resp, nil
}

// compare compares all pages at one revision, unless the source compacts that. The remaining pages then use the copy's newest
// revision, so a proof may take longer than the source keeps its history. The earlier pages have only got the source's changes since.
func (s *Standby) compare(ctx context.Context, conn *etcdclient.Conn) (*standbypb.ProveResponse, error) {
	resp, ix := new(standbypb.ProveResponse), s.store.Index()
	for from, failed := "\x00", 0; ; {
		if err := ix.CheckWhole(); err != nil {
			return nil, err
		}
		p := s.cutPage(ix, from)
		switch err := s.comparePage(ctx, conn, ix.Rev, p); {
		case err == nil:
			resp.Revision, resp.Keys, resp.Bytes = ix.Rev, resp.Keys+int64(len(p.keys)), resp.Bytes+int64(p.bytes)
			if from, failed = p.end, 0; from == "\x00" {
				return resp, nil
			}
		case errors.Is(err, rpctypes.ErrGRPCCompacted), errors.Is(err, drivers.ErrScrubbed):
			if ix, failed = s.store.Index(), failed+1; failed == pageAttempts {
				return nil, err
			}
		default:
			return nil, err
		}
	}
}

// cutPage returns the page of the copy that begins at a key. Each page has an end, because etcd counts all keys up to the end of a range.
func (s *Standby) cutPage(ix *mvcc.Index, from string) *page {
	p := &page{from: from, end: "\x00"}
	for key, v := range ix.Scan(mvcc.Range{Start: from}, ix.Rev) {
		if len(p.keys) >= s.opts.Source.Machine.Size(pageKeys) || p.bytes >= pageBytes {
			p.end = key
			break
		}
		p.keys, p.versions, p.positions = append(p.keys, key), append(p.versions, v), append(p.positions, v.Position)
		p.bytes += len(key) + int(v.Size)
	}
	return p
}

// page has the copy's keys in the range from "from" to "end".
type page struct {
	from, end string
	keys      []string
	versions  []*mvcc.Version
	positions []int64
	bytes     int
}

func (s *Standby) comparePage(ctx context.Context, conn *etcdclient.Conn, revision int64, p *page) error {
	theirs, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
		Key: []byte(p.from), RangeEnd: []byte(p.end), Revision: revision, Limit: int64(len(p.keys)) + 1,
	})
	if err != nil {
		return err
	}
	if got, want := theirs.GetHeader().GetClusterId(), s.record().Source; got != want {
		return otherCluster(got, want)
	}
	values, err := s.store.PastValues(ctx, p.positions)
	if err != nil {
		return err
	}
	differs := func(key string) error {
		return diverged("the source and the copy differ at revision %d, in the key %.200q", revision, key)
	}
	for i, kv := range theirs.Kvs {
		switch c := changeOf(kv, 0); {
		case i == len(p.keys):
			return differs(c.Key)
		case c.Key != p.keys[i] || !sameVersion(p.versions[i], &c) || !bytes.Equal(values[i], c.Value):
			return differs(min(c.Key, p.keys[i]))
		}
	}
	if n := len(theirs.Kvs); n < len(p.keys) {
		return differs(p.keys[n])
	}
	return nil
}
