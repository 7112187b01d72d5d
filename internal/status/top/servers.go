package top

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
)

// Conn is a connection to one server.
type Conn interface {
	grpc.ClientConnInterface
	Close() error
}

// ErrUnsupported is the error of a server without the service Usage.
var ErrUnsupported = errors.New("the server is etcd or a release of Keelson before 0.6, and has no counters: use 'keelson size'")

// answer is what one endpoint has said, or why it has not.
type answer struct {
	endpoint string
	conn     Conn
	overview *usagepb.OverviewResponse
	activity *usagepb.ActivityResponse
	err      error
}

func (a *answer) who() *usagepb.Responder { return a.overview.GetResponder() }

// Overviews returns the overview of each server that answers, the best first. It also returns all servers, with their errors.
// It fails if none answers.
func (o Options) Overviews(ctx context.Context) (overviews []*usagepb.OverviewResponse, _ []Server, _ error) {
	c := NewCollector(o)
	defer c.Close()
	answers, servers, err := c.survey(ctx, Query{overviewOnly: true})
	if err == nil && o.ProveFor > 0 {
		answers, err = c.prove(ctx, answers, servers)
	}
	for _, a := range answers {
		overviews = append(overviews, a.overview)
	}
	return overviews, servers, err
}

// prove asks the servers that a survey has found again, for their promises. They all gather their evidence at once, so a share that hangs
// costs the time only once. It notes errors in servers, and fails if none answers.
func (c *Collector) prove(ctx context.Context, found []*answer, servers []Server) (answers []*answer, _ error) {
	var errs []error
	// A write would end a member whose files are gone.
	q := Query{overviewOnly: true, proveFor: c.opts.ProveFor, passive: slices.ContainsFunc(found, (*answer).storageFails)}
	for i, a := range inParallel(found, func(a *answer) *answer {
		again := *a
		again.err = c.fill(ctx, &again, q)
		return &again
	}) {
		id := found[i].who().GetMemberId()
		if a.err == nil && a.who().GetMemberId() != id {
			a.err = errSeveralServers
		}
		if a.err == nil {
			answers = append(answers, a)
			continue
		}
		errs = append(errs, fmt.Errorf("%s: %w", a.endpoint, a.err))
		servers[slices.IndexFunc(servers, func(s Server) bool { return s.ID == id })].Error = errorText(a.err)
	}
	if len(answers) == 0 {
		return nil, errors.Join(errs...)
	}
	if q.passive && len(errs) == 0 && !slices.ContainsFunc(answers, (*answer).storageFails) {
		return c.prove(ctx, answers, servers) // these answers show no fault, and have tested nothing
	}
	return answers, nil
}

func (a *answer) storageFails() bool {
	return slices.ContainsFunc(a.overview.GetConditions(), func(m *usagepb.Condition) bool { return m.Name == string(condition.StorageFailing) })
}

var errSeveralServers = errors.New("several servers respond at this address: give their own addresses")

// survey asks the given endpoints, and then the servers that these do not lead to. It returns one answer for each server that
// has answered. The first is the best source for what all servers have in common. It fails if none answers.
func (c *Collector) survey(ctx context.Context, q Query) (answers []*answer, servers []Server, err error) {
	given := inParallel(c.opts.Endpoints, func(endpoint string) *answer { return c.ask(ctx, endpoint, q) })
	var errs []error
	for _, a := range given {
		i := indexOf(answers, a.who().GetMemberId())
		switch {
		case a.err != nil:
			errs = append(errs, fmt.Errorf("%s: %w", a.endpoint, a.err))
		case len(answers) > 0 && a.who().GetClusterId() != answers[0].who().GetClusterId(),
			i >= 0 && a.who().GetStartedUnixMs() != answers[i].who().GetStartedUnixMs(): // single servers may have equal IDs
			return nil, nil, fmt.Errorf("%s and %s belong to different stores: give the endpoints of one", answers[0].endpoint, a.endpoint)
		case i < 0:
			answers = append(answers, a)
		}
	}
	if len(answers) == 0 {
		return nil, nil, errors.Join(errs...)
	}
	sortAnswers(answers)
	first := answers[0]
	missing := slices.DeleteFunc(slices.Clone(first.overview.GetServers()), func(s *usagepb.Server) bool { return indexOf(answers, s.GetMemberId()) >= 0 })
	for i, a := range inParallel(missing, func(s *usagepb.Server) *answer { return c.find(ctx, s, first, given, q) }) {
		if a.err == nil {
			answers = append(answers, a)
		} else {
			servers = append(servers, Server{ID: missing[i].GetMemberId(), Name: nameOf(missing[i].GetName(), missing[i].GetMemberId()), Endpoint: Name(a.endpoint), Error: errorText(a.err)})
		}
	}
	if q.overviewOnly && len(servers) == 0 { // a server on a shared database is no longer listed once it is down
		servers = silent(given)
	}
	for _, a := range answers {
		servers = append(servers, Server{ID: a.who().GetMemberId(), Name: nameOf(a.who().GetName(), a.who().GetMemberId()), Endpoint: Name(a.endpoint)})
	}
	slices.SortStableFunc(servers, func(a, b Server) int { return cmp.Compare(a.Name, b.Name) })
	sortAnswers(answers)
	return answers, servers, nil
}

// silent returns the endpoints that have not answered, as servers without an ID.
func silent(given []*answer) (servers []Server) {
	for _, a := range given {
		if a.err != nil {
			servers = append(servers, Server{Name: Name(a.endpoint), Endpoint: Name(a.endpoint), Error: errorText(a.err)})
		}
	}
	return servers
}

// find asks a server at the URLs that it advertises. They may lead elsewhere: many servers advertise localhost.
func (c *Collector) find(ctx context.Context, s *usagepb.Server, known *answer, given []*answer, q Query) *answer {
	a := &answer{err: errors.New("it has no client URL")}
	for _, url := range s.GetClientUrls() {
		if s.GetLearner() && !q.overviewOnly {
			return &answer{endpoint: url, err: errors.New("it is a learner")}
		}
		if i := slices.IndexFunc(given, func(g *answer) bool { return g.endpoint == url || "http://"+g.endpoint == url }); i >= 0 {
			a = given[i]
		} else {
			a = c.ask(ctx, url, q)
		}
		if a.err != nil {
			continue
		}
		if a.who().GetClusterId() == known.who().GetClusterId() && a.who().GetMemberId() == s.GetMemberId() {
			break
		}
		a = &answer{endpoint: url, err: errors.New("its URL leads to another server; add its address to --endpoints")}
	}
	return a
}

// ask asks one endpoint. If a kept connection fails, ask dials again, because the login may have expired.
func (c *Collector) ask(ctx context.Context, endpoint string, q Query) *answer {
	a := &answer{endpoint: endpoint}
	if kept, ok := c.conns.Load(endpoint); ok {
		a.conn = kept.(Conn)
		if a.err = c.fill(ctx, a, q); a.err == nil {
			return a
		}
		c.conns.CompareAndDelete(endpoint, kept)
		a.conn.Close()
	}
	if a.conn, a.err = c.opts.Dial(ctx, endpoint); a.err != nil {
		return a
	}
	if kept, ok := c.conns.LoadOrStore(endpoint, a.conn); ok {
		a.conn.Close()
		a.conn = kept.(Conn)
	}
	a.err = c.fill(ctx, a, q)
	return a
}

func (c *Collector) fill(ctx context.Context, a *answer, q Query) (err error) {
	ctx, cancel := context.WithTimeout(ctx, c.opts.Timeout+q.proveFor)
	defer cancel()
	usage := usagepb.NewUsageClient(a.conn)
	if a.overview, err = usage.Overview(ctx, &usagepb.OverviewRequest{ProveMs: q.proveFor.Milliseconds(), Passive: q.passive}); err == nil && !q.overviewOnly {
		window := MinWindow
		if len(a.overview.GetAlarms()) > 0 { // an alarm has stopped the culprit, perhaps minutes ago
			window = MaxWindow
		}
		a.activity, err = usage.Activity(ctx, &usagepb.ActivityRequest{WindowMs: cmp.Or(q.Window, window).Milliseconds(), Prefix: []byte(q.Prefix)})
	}
	switch {
	case status.Code(err) == codes.Unimplemented:
		return ErrUnsupported
	case status.Code(err) == codes.DeadlineExceeded, err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded):
		return status.Errorf(codes.DeadlineExceeded, "no response within %v: --command-timeout allows more", c.opts.Timeout+q.proveFor)
	case err == nil && !q.overviewOnly && a.activity.GetResponder().GetMemberId() != a.who().GetMemberId():
		return errSeveralServers
	}
	return err
}

// maxLag is the number of revisions by which the answers of healthy servers may differ.
const maxLag = 1000

// sortAnswers puts the server first that has counted longest. A server that is cut off or behind misses writes, and comes last.
func sortAnswers(answers []*answer) {
	var newest int64
	for _, a := range answers {
		newest = max(newest, a.overview.GetRevision())
	}
	stale := func(a *answer) int {
		if !a.hasLeader() || a.overview.GetRevision() < newest-maxLag {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(answers, func(a, b *answer) int {
		return cmp.Or(stale(a)-stale(b), cmp.Compare(a.who().GetStartedUnixMs(), b.who().GetStartedUnixMs()))
	})
}

func (a *answer) hasLeader() bool {
	return slices.ContainsFunc(a.overview.GetServers(), (*usagepb.Server).GetLeader)
}

func indexOf(answers []*answer, member uint64) int {
	return slices.IndexFunc(answers, func(a *answer) bool { return a.who().GetMemberId() == member })
}

func nameOf(name string, member uint64) Name { return Name(health.ServerName(name, member)) }

func errorText(err error) Name {
	return Name(strings.ReplaceAll(reason.PlainText(err.Error()), "\n", "; "))
}

// inParallel calls f for all items at once, and returns the results in their order.
func inParallel[T, R any](items []T, f func(T) R) []R {
	results := make([]R, len(items))
	var wg sync.WaitGroup
	for i, item := range items {
		wg.Go(func() { results[i] = f(item) })
	}
	wg.Wait()
	return results
}

// OptionsOf returns the options with which a collector reaches the servers through d. It fails if an endpoint is invalid.
func OptionsOf(d *etcdclient.Dialer) (Options, error) {
	endpoints, allSecure := d.EndpointList(), true
	for _, endpoint := range endpoints {
		_, secure, err := d.Target(endpoint)
		if err != nil {
			return Options{}, err
		}
		allSecure = allSecure && secure
	}
	dial := func(ctx context.Context, endpoint string) (Conn, error) {
		if _, secure, _ := d.Target(endpoint); allSecure && !secure && d.User != "" {
			return nil, errors.New("it would get the password without TLS; add it to --endpoints to allow that")
		}
		conn, err := d.Reach(metadata.AppendToOutgoingContext(ctx, sizepb.MetadataKey, "1"), endpoint) // a learner then takes the login
		if err != nil {
			return nil, err
		}
		return conn, nil
	}
	return Options{Endpoints: endpoints, Dial: dial, Timeout: cmp.Or(d.CommandTimeout, d.DialTimeout, etcdclient.Defaults().DialTimeout)}, nil
}

// WithEtcd returns options with which Overviews also finds etcd's members, which lack the Usage service.
// Their overviews have only what etcd's API tells: the members, the alarms, the revision and the sizes.
func (o Options) WithEtcd() Options {
	dial := o.Dial
	o.Dial = func(ctx context.Context, endpoint string) (Conn, error) {
		conn, err := dial(ctx, endpoint)
		if err != nil {
			return nil, err
		}
		return etcdConn{conn}, nil
	}
	return o
}

type etcdConn struct{ Conn }

func (c etcdConn) Invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	err := c.Conn.Invoke(ctx, method, req, reply, opts...)
	if o, ok := reply.(*usagepb.OverviewResponse); ok && status.Code(err) == codes.Unimplemented {
		return c.overview(ctx, o)
	}
	return err
}

func (c etcdConn) overview(ctx context.Context, o *usagepb.OverviewResponse) error {
	s, err := pb.NewMaintenanceClient(c.Conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return err
	}
	list, err := pb.NewClusterClient(c.Conn).MemberList(ctx, &pb.MemberListRequest{})
	if err != nil {
		return err
	}
	o.Responder = &usagepb.Responder{ClusterId: s.Header.GetClusterId(), MemberId: s.Header.GetMemberId(), NowUnixMs: time.Now().UnixMilli()}
	o.Revision = s.Header.GetRevision()
	o.SizeBytes, o.SizeInUseBytes, o.QuotaBytes = s.DbSize, s.DbSizeInUse, s.DbSizeQuota
	for _, m := range list.Members {
		o.Servers = append(o.Servers, &usagepb.Server{MemberId: m.ID, Name: m.Name, ClientUrls: m.ClientURLs, Leader: m.ID == s.Leader, Learner: m.IsLearner})
		if m.ID == o.Responder.MemberId {
			o.Responder.Name = m.Name
		}
	}
	for _, text := range s.Errors { // the call Alarm would need a majority
		if a := new(pb.AlarmMember); prototext.Unmarshal([]byte(text), a) == nil {
			o.Alarms = append(o.Alarms, &usagepb.RaisedAlarm{MemberId: a.MemberID, Type: a.Alarm.String()})
		} else if text != rpctypes.ErrNoLeader.Error() {
			o.Conditions = append(o.Conditions, condition.Condition{Name: condition.StorageFailing, Text: "the server reports: " + text}.Message())
		}
	}
	return nil
}
