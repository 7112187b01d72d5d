package listen

import (
	"cmp"
	"container/list"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log"
	"log/slog"
	"math"
	"net"
	"net/http"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/server/listen/internal/h2"
)

// ServerOptions say what a Server serves.
type ServerOptions struct {
	// Listeners are closed when the Server stops.
	Listeners []*Listener
	// GRPC serves the gRPC calls and should use Credentials. It is stopped when the Server stops. If nil, only HTTP is served.
	GRPC *grpc.Server
	// HTTP serves all other requests, also on connections that carry gRPC calls. If nil, only gRPC is served.
	HTTP http.Handler
	// Route, if set, chooses another Server for each TLS connection. GRPC and HTTP must then be nil.
	Route Route
	// Share is charged with the connections that a Route sends to this Server. Optional.
	Share *budget.Share
	// Name identifies the endpoint in log lines: "client", "peer" or "metrics".
	Name string
	// HandshakeTimeout bounds a TLS handshake; 0 means 10 s.
	HandshakeTimeout time.Duration
	// FirstRequestTimeout bounds protocol detection and the reading of an HTTP request header; 0 means a minute.
	FirstRequestTimeout time.Duration
	// StopTimeout is how long running requests may continue when the Server stops; 0 means 5 s.
	StopTimeout time.Duration
	// MaxConnections bounds the open connections; further ones wait. 0 means the file descriptor limit minus a reserve.
	MaxConnections int
	// MaxConcurrentStreams bounds the concurrent non-gRPC requests of an HTTP/2 connection; 0 means no limit.
	MaxConcurrentStreams uint32
	// Log records rejected connections. It may be nil.
	Log *slog.Logger
}

// Route returns the running Server for a connection, and a function to call once that connection is closed. Route may block, and may
// complete the state, which the handlers then see. hangUp ends the connection at any later time.
type Route func(ctx context.Context, state *tls.ConnectionState, hangUp func()) (to *Server, closed func(), err error)

// Server dispatches connections to a gRPC server and an http.Handler.
type Server struct {
	o             ServerOptions
	grpc          *queue
	http          *queue
	slots         chan struct{}   // one token for each open connection
	stopDeadline  context.Context // ends when all remaining requests must be aborted
	abortRequests context.CancelFunc

	mu      sync.Mutex
	pending map[net.Conn]struct{} // connections whose protocol is not yet known
	stopped bool

	unrouted *unroutedConns // nil without ServerOptions.Route

	rejected logging.RateLimit
}

// reservedFiles is the number of file descriptors reserved for files and peers, as in etcd.
const reservedFiles = 150

// routedFilesPart is the part of the file descriptors that a Server with a Route leaves to the stores behind it.
const routedFilesPart = 4

// NewServer returns a Server. Call Run to start it.
func NewServer(o ServerOptions) *Server {
	o.HandshakeTimeout = cmp.Or(o.HandshakeTimeout, 10*time.Second)
	o.FirstRequestTimeout = cmp.Or(o.FirstRequestTimeout, time.Minute)
	o.StopTimeout = cmp.Or(o.StopTimeout, 5*time.Second)
	files := fileLimit()
	if o.Route != nil {
		files -= files / routedFilesPart
	}
	o.MaxConnections = cmp.Or(o.MaxConnections, files)
	o.MaxConcurrentStreams = cmp.Or(o.MaxConcurrentStreams, math.MaxInt32)
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	var addr net.Addr = inProcess{}
	if len(o.Listeners) > 0 {
		addr = o.Listeners[0].Addr()
	}
	s := &Server{
		o:       o,
		grpc:    newQueue(addr),
		http:    newQueue(addr),
		slots:   make(chan struct{}, o.MaxConnections),
		pending: map[net.Conn]struct{}{},
	}
	if o.Route != nil {
		s.unrouted = newUnroutedConns(min(maxUnrouted, max(o.MaxConnections/4, 1)))
	}
	s.stopDeadline, s.abortRequests = context.WithCancel(context.Background())
	return s
}

// AtLimit reports whether the server has as many connections as it may. New ones then wait.
func (s *Server) AtLimit() bool { return len(s.slots) == cap(s.slots) }

// maxSlots caps the default connection limit. A large limit costs no memory, because Server.slots holds empty structs.
const maxSlots = 1 << 20

func fileLimit() int {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil || limit.Cur > maxSlots {
		return maxSlots
	}
	return max(int(limit.Cur)-reservedFiles, 1)
}

// Run serves until ctx ends. It then stops accepting, waits up to StopTimeout for running requests, and closes all connections.
// It returns an error if a listener failed.
func (s *Server) Run(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	web := s.webServer()
	if s.o.GRPC != nil {
		group.Go(func() error { return unlessStopped(s.o.GRPC.Serve(s.grpc)) })
	}
	if s.o.HTTP != nil {
		group.Go(func() error { return unlessStopped(web.Serve(s.http)) })
	}
	for _, l := range s.o.Listeners {
		group.Go(func() error { return s.accept(ctx, l) })
	}
	group.Go(func() error {
		<-ctx.Done()
		s.stop(web)
		return nil
	})
	return group.Wait()
}

func unlessStopped(err error) error {
	if errors.Is(err, http.ErrServerClosed) || errors.Is(err, grpc.ErrServerStopped) || errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

func (s *Server) webServer() *http.Server {
	protocols := new(http.Protocols)
	protocols.SetHTTP1(true)
	// Allow unencrypted HTTP/2. This package decrypts TLS itself, so net/http sees every connection as unencrypted.
	protocols.SetUnencryptedHTTP2(true)
	return &http.Server{
		Handler:           restoreTLS(s.o.HTTP),
		ReadHeaderTimeout: s.o.FirstRequestTimeout,
		Protocols:         protocols,
		HTTP2:             &http.HTTP2Config{MaxConcurrentStreams: int(min(s.o.MaxConcurrentStreams, math.MaxInt32))},
		ErrorLog:          log.New(io.Discard, "", 0), // discard net/http's error log, because clients cause these errors
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			// net/http does not notice a closed connection while the client's next request is waiting in its buffer.
			if routed, ok := c.(*conn); ok && routed.life != nil {
				var cancel context.CancelFunc
				ctx, cancel = context.WithCancel(ctx)
				context.AfterFunc(routed.life, cancel)
			}
			return context.WithValue(ctx, connKey{}, c)
		},
		ConnState: func(c net.Conn, state http.ConnState) {
			if metered, ok := c.(*conn); ok && metered.meter != nil && state == http.StateIdle {
				metered.meter.Idle()
			}
		},
	}
}

type connKey struct{}

// restoreTLS wraps a handler to set Request.TLS. net/http leaves that field nil, because this package does the handshake.
func restoreTLS(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if c, ok := r.Context().Value(connKey{}).(*conn); ok && c.state != nil {
			r.TLS = c.state
		}
		next.ServeHTTP(w, r)
	})
}

// stop ends serving. It is called once, when the context of Run has ended.
func (s *Server) stop(web *http.Server) {
	for _, l := range s.o.Listeners {
		l.Close()
	}
	s.closePending()
	ctx, cancel := context.WithTimeout(context.Background(), s.o.StopTimeout)
	defer cancel()
	var wg sync.WaitGroup
	wg.Go(func() {
		if web.Shutdown(ctx) != nil {
			web.Close()
		}
	})
	if s.o.GRPC != nil {
		// Call Stop after StopTimeout to interrupt GracefulStop, which could otherwise wait forever for open streams.
		cancelAbort := context.AfterFunc(ctx, func() {
			s.abortRequests()
			s.o.GRPC.Stop()
		})
		s.o.GRPC.GracefulStop()
		cancelAbort()
	}
	wg.Wait()
	s.abortRequests()
	s.grpc.Close()
	s.http.Close()
}

// accept accepts connections until the listener is closed. For each one it starts a goroutine that detects the protocol.
func (s *Server) accept(ctx context.Context, l *Listener) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	failures := 0
	for {
		select {
		case s.slots <- struct{}{}:
		case <-ctx.Done():
			return nil
		}
		raw, err := l.socket.Accept()
		if err == nil {
			failures = 0
			c := &conn{Conn: raw, release: func() { <-s.slots }}
			identified := s.unrouted.admit(c)
			wg.Go(func() { s.receive(ctx, l, c, identified) })
			continue
		}
		<-s.slots
		if ctx.Err() != nil {
			return nil
		}
		if !isTemporary(err) {
			return err
		}
		failures++
		pause := acceptBackoff.Pause(failures)
		s.o.Log.Warn("accept failed; trying again", "endpoint", s.o.Name, "error", err, "pause", pause)
		wait.Sleep(ctx, pause)
	}
}

var acceptBackoff = wait.Backoff{First: 5 * time.Millisecond, Max: time.Second}

// isTemporary reports whether Accept may succeed later, for example after other connections have closed.
func isTemporary(err error) bool {
	for _, errno := range []syscall.Errno{syscall.EMFILE, syscall.ENFILE, syscall.ENOBUFS, syscall.ENOMEM, syscall.ECONNABORTED, syscall.EINTR} {
		if errors.Is(err, errno) {
			return true
		}
	}
	return false
}

// receive detects a connection's protocol and passes the connection to the right server. On failure, the connection is closed.
// It calls identified once the protocol is known, or the connection has failed.
func (s *Server) receive(ctx context.Context, l *Listener, c *conn, identified func()) {
	if !s.addPending(c) {
		identified()
		c.Close()
		return
	}
	known, kind, err := s.identify(ctx, l, c)
	identified()
	to := s
	if err == nil && s.o.Route != nil {
		to, err = s.route(ctx, c, known)
	}
	s.removePending(c)
	if err != nil {
		if c.Close(); known != nil {
			known.Close() // tells the gate
		}
		return
	}
	if to.dispatch(ctx, known, kind) != nil {
		known.Close()
	}
}

// route asks ServerOptions.Route. Closing the raw connection makes the other Server close the known one.
func (s *Server) route(ctx context.Context, raw, known *conn) (*Server, error) {
	if known.state == nil {
		return nil, ErrNoTLS
	}
	life, end := context.WithCancel(context.Background())
	to, closed, err := s.o.Route(ctx, known.state, func() { raw.Close(); end() })
	if err != nil {
		end()
		s.logRejected(raw.RemoteAddr(), *known.state, err)
		return nil, err
	}
	known.life, known.release = life, func() { end(); closed() }
	return to, nil
}

// dispatch passes a connection to the server for its protocol. The gRPC server, if any, gets all HTTP/2 connections.
func (s *Server) dispatch(ctx context.Context, c *conn, kind traffic) error {
	if share := s.o.Share; share != nil && kind == trafficHTTP2 {
		c.meter = share.NewHTTP2Meter()
	} else if share != nil {
		c.meter = share.NewMeter()
	}
	switch {
	case kind == trafficHTTP1 && s.o.HTTP == nil:
		return h2.ErrNoGreeting
	case kind == trafficHTTP1 || s.o.GRPC == nil:
		return s.http.offer(ctx, c)
	case s.o.HTTP == nil:
		return s.grpc.offer(ctx, c)
	}
	return s.grpc.offer(ctx, h2.Share(c, h2.Options{
		TLS:          c.state,
		Handler:      s.o.HTTP,
		MaxRequests:  s.o.MaxConcurrentStreams,
		AnswerPings:  c.state != nil,
		Strict:       c.state != nil,
		Linger:       s.o.StopTimeout,
		StopDeadline: s.stopDeadline,
	}))
}

// identify does the TLS handshake, if any, and detects the protocol. The returned connection replaces c.
func (s *Server) identify(ctx context.Context, l *Listener, c *conn) (*conn, traffic, error) {
	now := time.Now()
	c.SetDeadline(now.Add(s.o.HandshakeTimeout))
	withTLS := l.secure
	if l.secure && l.plain {
		if err := c.fill(); err != nil {
			return nil, 0, err
		}
		withTLS = c.replay[0] == recordTypeHandshake
	}
	if withTLS {
		secured, err := s.handshake(ctx, l, c)
		if err != nil {
			return nil, 0, err
		}
		c = secured
	}
	c.SetDeadline(now.Add(s.o.FirstRequestTimeout))
	kind, err := s.kindOf(c)
	c.SetDeadline(time.Time{})
	return c, kind, err
}

// recordTypeHandshake is the first byte of every TLS connection. No HTTP request starts with this byte.
const recordTypeHandshake = 0x16

func (s *Server) kindOf(c *conn) (traffic, error) {
	if s.o.GRPC == nil && s.o.Route == nil {
		return trafficHTTP1, nil // net/http detects HTTP/2 by itself
	}
	kind, err := sniff(c)
	if err == nil && kind == trafficHTTP1 && s.o.HTTP == nil && s.o.Route == nil {
		err = h2.ErrNoGreeting
	}
	return kind, err
}

func (s *Server) handshake(ctx context.Context, l *Listener, c *conn) (*conn, error) {
	gate, aside := l.tls.options.Gate, false
	secured := tls.Server(c, l.tls.withSide(&aside))
	err := secured.HandshakeContext(ctx)
	if err == nil && aside {
		gate.ServeSide(ctx, secured)
		secured.Close()
		return nil, errServedAside
	}
	state := secured.ConnectionState()
	if err == nil && l.tls.options.CheckRemoteSAN && len(state.PeerCertificates) > 0 {
		err = checkRemote(ctx, l.tls.options.Machine.Net(), state.PeerCertificates[0], c.RemoteAddr())
	}
	closed := func() {}
	if err == nil && gate != nil {
		closed, err = gate.Watch(state, c.RemoteAddr(), func() { c.Close() })
	}
	if err != nil {
		s.logRejected(c.RemoteAddr(), state, err)
		return nil, err
	}
	return &conn{Conn: secured, state: &state, release: closed}, nil
}

func (s *Server) addPending(c net.Conn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.stopped {
		s.pending[c] = struct{}{}
	}
	return !s.stopped
}

func (s *Server) removePending(c net.Conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.pending, c)
}

// closePending closes the connections whose protocol is not yet known, and makes addPending refuse new ones.
func (s *Server) closePending() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopped = true
	for c := range s.pending {
		c.Close()
	}
}

// Dial returns an in-process connection to the gRPC server. It blocks until the Server runs.
func (s *Server) Dial(ctx context.Context) (net.Conn, error) {
	client, server := net.Pipe()
	if err := s.grpc.offer(ctx, server); err != nil {
		client.Close()
		server.Close()
		return nil, err
	}
	return client, nil
}

// inProcess is the address of a Server without listeners.
type inProcess struct{}

func (inProcess) Network() string { return "pipe" }
func (inProcess) String() string  { return "in-process" }

const (
	// maxUnrouted is how many connections a Server with a Route may have that it cannot route yet.
	maxUnrouted = 1024
	// unroutedTime is how long such a connection is safe from being closed for a newer one. A handshake takes far less.
	unroutedTime = 2 * time.Second
)

// unroutedConns bounds the connections that have not finished their handshake and their greeting. They count against no store, and anybody
// who reaches the port can make them. Without a bound they could take all of the host's file descriptors.
type unroutedConns struct {
	places chan struct{} // a semaphore

	mu  sync.Mutex
	all list.List // of *unroutedConn, the oldest first
}

type unroutedConn struct {
	io.Closer
	since time.Time
}

func newUnroutedConns(places int) *unroutedConns {
	return &unroutedConns{places: make(chan struct{}, places)}
}

// admit waits for a place, and frees one by closing the oldest connection if that has had its time. The caller must call leave once.
// A nil *unroutedConns admits all.
func (s *unroutedConns) admit(c io.Closer) (leave func()) {
	if s == nil {
		return func() {}
	}
	for placed := false; !placed; {
		select {
		case s.places <- struct{}{}:
			placed = true
		default:
			select {
			case s.places <- struct{}{}:
				placed = true
			case <-time.After(s.closeOldest()):
			}
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.all.PushBack(&unroutedConn{c, time.Now()})
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.all.Remove(e) // does nothing after closeOldest
		<-s.places
	}
}

// closeOldest closes the oldest connection if it has had its time. It returns when to try again.
func (s *unroutedConns) closeOldest() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.all.Front(); e != nil {
		oldest := e.Value.(*unroutedConn)
		if left := unroutedTime - time.Since(oldest.since); left > 0 {
			return left
		}
		s.all.Remove(e)
		oldest.Close()
	}
	return unroutedTime
}

// The server logs at most maxRejections failed TLS handshakes per rejectionPeriod, because anyone who reaches the port can cause them.
const (
	maxRejections   = 20
	rejectionPeriod = 10 * time.Second
)

// logRejected logs a failed handshake with etcd's message. If the client only disconnected, as port scans do, the level is debug.
func (s *Server) logRejected(remote net.Addr, state tls.ConnectionState, err error) {
	ctx, level, missing := context.Background(), slog.LevelWarn, 0
	if errors.Is(err, io.EOF) || errors.Is(err, context.Canceled) {
		level = slog.LevelDebug
	} else {
		var ok bool
		if missing, ok = s.rejected.Admit(time.Now(), maxRejections, rejectionPeriod); !ok {
			return
		}
	}
	attrs := []slog.Attr{slog.String("remote-addr", remote.String()), slog.String("server-name", state.ServerName)}
	if len(state.PeerCertificates) > 0 {
		cert := state.PeerCertificates[0]
		ips := make([]string, 0, len(cert.IPAddresses))
		for _, ip := range cert.IPAddresses {
			ips = append(ips, ip.String())
		}
		attrs = append(attrs, slog.Any("ip-addresses", ips), slog.Any("dns-names", append([]string{}, cert.DNSNames...)))
	}
	attrs = append(attrs, slog.String("error", err.Error()))
	if missing > 0 {
		attrs = append(attrs, slog.Int("not-logged-before", missing))
	}
	s.o.Log.LogAttrs(ctx, level, "rejected connection on "+s.o.Name+" endpoint", attrs...)
}
