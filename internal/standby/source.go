package standby

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/connectivity"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
)

const (
	// pollEvery is the time between two reads of the source's revision. describeEvery is the same for all else about the source.
	pollEvery     = time.Second
	describeEvery = 10 * time.Second
	// checkTimeout is how long an endpoint may take before the next one is tried.
	checkTimeout = 3 * time.Second
	// keepalive is the idle time before a ping, and the wait for its answer. etcd closes a connection that pings within five seconds.
	keepalive = 10 * time.Second
	// memory is how long a server remembers the source's revisions, and the writes that it has passed on.
	memory = time.Minute
	// maxSamples bounds the revisions that are remembered for a copy that stands still.
	maxSamples = 3600
)

// source has this server's connections to the source. It uses one endpoint at a time, and changes only if another one works better.
type source struct {
	dialer    *etcdclient.Dialer
	endpoints []endpoint
	// unusable is an error in the settings. There are no endpoints then.
	unusable error
	logger   *slog.Logger
	wake     chan struct{} // asks for a check now

	mu      sync.Mutex
	current *link
	trouble error       // why the last check failed
	samples []sample    // oldest first
	full    atomic.Bool // the source has the alarm NOSPACE
}

type endpoint struct {
	url string
	// conn has only the standby's own calls, so that the clients' streams cannot hold up the copy or a fence.
	conn    *etcdclient.Conn
	clients *pool
}

func (s *source) open(url string) (endpoint, error) {
	clients := &pool{dialer: s.dialer, url: url}
	conn, err := s.dialer.OpenWithLimit(url, &clients.limit)
	return endpoint{url, conn, clients}, err
}

// link is an endpoint that has been described.
type link struct {
	endpoint
	about Description
	// inUse ends when the server changes to another endpoint.
	inUse context.Context
	leave context.CancelFunc
	// progressEvery is at least the time between the endpoint's progress notifications. It is 0 until the copy's watch has had one.
	progressEvery atomic.Int64
}

// sample is the source's revision at a time.
type sample struct {
	at       time.Time
	revision int64
}

var errUnchecked = errors.New("the source has not responded yet")

func newSource(o etcdclient.Options, logger *slog.Logger) *source {
	o.DialTimeout, o.CommandTimeout = checkTimeout, 0
	o.KeepaliveTime, o.KeepaliveTimeout = keepalive, keepalive
	s := &source{logger: logger, wake: make(chan struct{}, 1), trouble: errUnchecked}
	if s.dialer, s.unusable = etcdclient.NewDialer(o); s.unusable != nil {
		return s
	}
	for _, url := range o.EndpointList() {
		e, err := s.open(url)
		if err != nil {
			s.close()
			s.endpoints, s.unusable = nil, fmt.Errorf("%s: %w", url, err)
			break
		}
		s.endpoints = append(s.endpoints, e)
	}
	return s
}

func (s *source) close() {
	for _, e := range s.endpoints {
		_ = e.conn.Close() // it fails only if it is closed
	}
	s.drain()
}

func (s *source) closeIdle(d time.Duration) {
	for _, e := range s.endpoints {
		e.clients.closeIdle(d)
	}
}

// drain closes the connections of the clients' calls, each after its last call.
func (s *source) drain() {
	for _, e := range s.endpoints {
		e.clients.drain()
	}
}

// reconnect makes a connection that has failed try again now. gRPC would wait for up to two minutes.
func (e endpoint) reconnect(ctx context.Context) {
	const patience = 200 * time.Millisecond
	if e.conn.GetState() == connectivity.TransientFailure {
		e.conn.ResetConnectBackoff()
		ctx, cancel := context.WithTimeout(ctx, patience)
		defer cancel()
		e.conn.WaitForStateChange(ctx, connectivity.TransientFailure)
	}
}

// greet describes an endpoint. It refuses another cluster than the given one, unless that is 0.
func (s *source) greet(ctx context.Context, e endpoint, cluster uint64) (about Description, err error) {
	e.reconnect(ctx)
	err = s.dialer.Greet(ctx, e.url, func(ctx context.Context) (err error) {
		about, err = describe(ctx, e.conn)
		return err
	})
	if about.cluster != 0 && cluster != 0 && about.cluster != cluster {
		err = otherCluster(about.cluster, cluster)
	}
	if failed, ok := errors.AsType[*etcdclient.ConnectError](err); ok {
		err = failed
	}
	return about, step(e.url, plain(err))
}

func otherCluster(found, want uint64) refusal {
	return refusal(fmt.Sprintf("the cluster %x answers there, but the copy is of the cluster %x", found, want))
}

// find returns a link to the first endpoint that works. If there is none, it returns a refusal, or else all errors.
func (s *source) find(ctx context.Context, among []endpoint, cluster uint64) (*link, error) {
	var errs []error
	for _, e := range among {
		about, err := s.greet(ctx, e, cluster)
		if err == nil {
			l := &link{endpoint: e, about: about}
			l.inUse, l.leave = context.WithCancel(context.Background())
			return l, nil
		}
		errs = append(errs, err)
	}
	if i := slices.IndexFunc(errs, isRefusal); i >= 0 {
		return nil, errs[i]
	}
	return nil, plain(errors.Join(errs...))
}

func isRefusal(err error) bool {
	_, refused := errors.AsType[refusal](err)
	return refused
}

// revisionOf returns the header of a linearizable read.
func revisionOf(ctx context.Context, conn *etcdclient.Conn) (*pb.ResponseHeader, error) {
	resp, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: probeKey, CountOnly: true})
	return resp.GetHeader(), authOr(err)
}

// countKeys returns the number of all keys at a revision. The error is errBehind if the source has compacted that revision.
func countKeys(ctx context.Context, conn *etcdclient.Conn, revision int64) (*pb.RangeResponse, error) {
	resp, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true, Revision: revision})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil, errBehind
	}
	return resp, err
}

// probeKey is read, and never written.
var probeKey = []byte("keelson-standby-probe")

// watchSource keeps source.current and the samples up to date.
func (s *Standby) watchSource(ctx context.Context) {
	const minPause = 20 * time.Millisecond // calls that wait for a connection ask for checks
	defer s.source.drain()
	var described time.Time
	for ctx.Err() == nil {
		l, _ := s.source.state()
		cluster := s.record().Source
		err := errUnchecked
		if l != nil {
			err = s.poll(ctx, l, cluster)
		}
		if err == nil && time.Since(described) >= describeEvery {
			var about Description
			if about, err = s.source.greet(ctx, l.endpoint, cluster); err == nil && about.Version != l.about.Version {
				err = errors.New("it has another version now")
			}
			described = time.Now()
		}
		s.source.closeIdle(memory)
		if err != nil {
			s.source.closeIdle(0) // the cause may have broken those connections too
			if l, err = s.source.replace(ctx, l, cluster); err == nil {
				described, err = time.Now(), s.poll(ctx, l, cluster)
			}
		}
		if ctx.Err() == nil {
			s.source.note(l, err)
		}
		wait.Sleep(ctx, minPause)
		pause(ctx, pollEvery, s.source.wake)
	}
}

// poll takes a sample of the source's revision. It fails if another cluster responds at the endpoint, or if another store has fenced the
// source.
func (s *Standby) poll(ctx context.Context, l *link, cluster uint64) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	h, err := revisionOf(ctx, l.conn)
	switch {
	case err != nil:
	case h.GetClusterId() != l.about.cluster:
		err = otherCluster(h.GetClusterId(), l.about.cluster)
	case cluster != 0 && cluster != l.about.cluster:
		err = otherCluster(l.about.cluster, cluster)
	default:
		s.source.sample(h.Revision, wholeRevision(s.store.Index()))
		if s.opts.Answered != nil {
			s.opts.Answered(h)
		}
		err = s.pollAlarms(ctx, l.conn)
	}
	return step(l.url, plain(err))
}

// pollAlarms refuses a source that another store has fenced: its reads would be old. The list of alarms costs the source a write to its
// log, so the status is asked first.
func (s *Standby) pollAlarms(ctx context.Context, conn *etcdclient.Conn) error {
	st, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	var a alarms
	if len(st.GetErrors()) > 0 {
		a, err = alarmsAt(ctx, conn)
	}
	if err != nil {
		return err
	}
	s.source.full.Store(a.noSpace)
	if a.foreign(s.record()) == nil {
		return nil
	}
	if _, err := s.store.Linearizable(ctx); err != nil { // this server may not have heard of the attempt yet
		return fmt.Errorf("%w: %v", errWhoseFence, plain(err))
	}
	return unlessWritable(ctx, conn, s.judgeAlarms(ctx, a))
}

// replace is called after a check of old has failed, or with nil. It tries the other endpoints first. If none works, it returns old
// with the error: a source that is only slow must still get its calls.
func (s *source) replace(ctx context.Context, old *link, cluster uint64) (*link, error) {
	order := s.endpoints
	if old != nil {
		after := slices.Index(order, old.endpoint) + 1
		order = slices.Concat(order[after:], order[:after])
	}
	l, err := s.find(ctx, order, cluster)
	switch {
	case err != nil:
		return old, err
	case old != nil && l.endpoint == old.endpoint && l.about.cluster == old.about.cluster && l.about.Version == old.about.Version:
		return old, nil
	}
	return l, nil
}

// note records the result of a check. A source that is refused gets no calls, until it has passed a check again.
func (s *source) note(l *link, trouble error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	stillUnusable := trouble != nil && s.current == nil
	if isRefusal(trouble) || stillUnusable {
		l = nil
	}
	if l != s.current {
		if s.current != nil {
			s.current.leave()
		}
		if l != nil {
			s.logger.Info("the standby uses an endpoint of its source", "endpoint", l.url, "product", l.about.Product, "version", l.about.Version)
		}
	}
	if trouble != nil && (s.trouble == nil || errors.Is(s.trouble, errUnchecked)) {
		s.logger.Warn("the standby cannot use its source", "error", trouble)
	}
	s.current, s.trouble = l, trouble
}

// state returns the endpoint in use, which may be nil, and why the last check has failed.
func (s *source) state() (*link, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.current, s.trouble
}

// connected returns the endpoint in use, if it belongs to the cluster and a call would reach it.
func (s *source) connected(cluster uint64) (*link, error) {
	l, trouble := s.state()
	if l != nil && l.about.cluster == cluster && l.conn.GetState() == connectivity.Ready {
		return l, nil
	}
	wait.Nudge(s.wake)
	if trouble == nil {
		trouble = errUnchecked
	}
	return nil, trouble
}

// sample remembers a revision of the source. It keeps older samples until the copy has reached them.
func (s *source) sample(revision, copied int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.samples = append(s.samples, sample{time.Now(), revision})
	for time.Since(s.samples[0].at) > memory && (s.samples[0].revision <= copied || len(s.samples) > maxSamples) {
		s.samples = s.samples[1:]
	}
}

// first returns the oldest sample for which f is true, or else the zero sample.
func (s *source) first(f func(sample) bool) sample {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := slices.IndexFunc(s.samples, f); i >= 0 {
		return s.samples[i]
	}
	return sample{}
}

// last returns the newest sample, or the zero sample.
func (s *source) last() sample {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.samples) == 0 {
		return sample{}
	}
	return s.samples[len(s.samples)-1]
}

// highestSeen returns the highest revision that this store's clients may have seen of the source. A restore may have raised it.
func (s *Standby) highestSeen(ctx context.Context) int64 {
	record := s.record()
	if s.source == nil {
		return record.Seen
	}
	highest := max(record.Seen, s.source.last().revision)
	if l, _ := s.source.state(); l != nil {
		ctx, cancel := context.WithTimeout(ctx, checkTimeout)
		defer cancel()
		if h, err := revisionOf(ctx, l.conn); err == nil && h.ClusterId == record.Source {
			highest = max(highest, h.Revision)
		}
	}
	return highest
}

// lag returns how many known revisions a copy lacks, and for how long the first of them has been known.
func (s *source) lag(copied int64) (revisions int64, age time.Duration) {
	missing := s.first(func(x sample) bool { return x.revision > copied })
	if missing.revision == 0 {
		return 0, 0
	}
	return max(s.last().revision-copied, 0), time.Since(missing.at)
}

const (
	streamsMetric = "etcd_debugging_mvcc_watch_stream_total"
	maxPageBytes  = 64 << 20
)

// request gets a page from a member's client URL, on a connection of its own. With a body it makes a call of gRPC instead.
func (s *source) request(ctx context.Context, url, path string, grpcBody io.Reader) (*http.Response, error) {
	target, secure, err := s.dialer.Target(url)
	if err != nil {
		return nil, err
	}
	network, address, host := "tcp", strings.TrimPrefix(target, "passthrough:///"), ""
	if path, ok := strings.CutPrefix(target, "unix:"); ok {
		network, address, host = "unix", path, "localhost"
	}
	scheme := "http://"
	if secure {
		scheme = "https://"
	}
	transport := &http.Transport{
		TLSClientConfig: s.dialer.Config().Clone(), DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return s.dialer.Machine.Net().Dial(ctx, new(net.Dialer), network, address)
		},
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, scheme+cmp.Or(host, address)+path, grpcBody)
	if err != nil {
		return nil, err
	}
	if grpcBody != nil {
		req.Method, req.Header = http.MethodPost, http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
		transport.Protocols = new(http.Protocols)
		transport.Protocols.SetHTTP2(secure)
		transport.Protocols.SetUnencryptedHTTP2(!secure)
	}
	return transport.RoundTrip(req)
}

// metric reads a member's metric that has no labels.
func (s *source) metric(ctx context.Context, url, name string) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	resp, err := s.request(ctx, url, "/metrics", nil)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	lines := bufio.NewScanner(io.LimitReader(resp.Body, maxPageBytes))
	for lines.Scan() {
		if value, ok := bytes.CutPrefix(lines.Bytes(), []byte(name+" ")); ok {
			n, err := strconv.ParseFloat(string(value), 64)
			return int64(n), err
		}
	}
	return 0, cmp.Or(lines.Err(), errors.New("its client URL serves no metrics"))
}
