package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/config"
)

// This file runs one server in the background, on one address, for the packages embed and kine.

const (
	// requestGrace is how long a stopping server waits for requests in progress.
	requestGrace = 500 * time.Millisecond
	// closeTimeout is how long Close waits, apart from the last upload of a continuous backup. Package embed promises two seconds.
	closeTimeout = 1900 * time.Millisecond
)

// Instance is a running server. Its methods are safe for concurrent use.
type Instance struct {
	*Process
	stop context.CancelFunc
	done chan struct{}
	err  error // set before done is closed
	// patience is how long Close waits.
	patience time.Duration

	mu       sync.Mutex
	cleanups []func()
}

// ConfigureInstance makes a server listen only on the given address (host:port or unix://path). It also completes and checks the options.
func ConfigureInstance(o *config.Options, address string) error {
	scheme, rest, ok := strings.Cut(address, "://")
	if !ok {
		scheme, rest = "", address
	}
	u := url.URL{Scheme: "unix", Path: rest}
	switch {
	case o.ClientTLS.Empty() && (scheme == "https" || scheme == "unixs"):
		return fmt.Errorf("the address %s needs a certificate and a key", address)
	case scheme != "unix" && scheme != "unixs":
		tcp, err := net.ResolveTCPAddr("tcp", rest)
		if err != nil || rest == "" {
			return errors.Join(fmt.Errorf("the address %q must be host:port or unix://path", address), err)
		}
		if tcp.IP == nil {
			tcp.IP = net.IPv4zero
		}
		u = url.URL{Scheme: "http", Host: tcp.String()}
	case rest == "" || len(rest) > MaxSocketPath:
		return fmt.Errorf("the path of the socket %q must have 1 to %d bytes", rest, MaxSocketPath)
	}
	if !o.ClientTLS.Empty() {
		u.Scheme += "s"
	}
	if o.PKIDir != "" {
		return errors.New("this server cannot keep its own certificates: remove --pki-dir and KEELSON_PKI_DIR, or run keelson as a server of its own")
	}
	if o.StandbyOf != "" {
		return errors.New("this server cannot be a standby: remove --standby-of and KEELSON_STANDBY_OF, and copy the source with keelson migrate, " +
			"or run keelson as a server of its own")
	}
	if o.Witness != "" {
		return errors.New("this server cannot be one of a pair: remove --witness and KEELSON_WITNESS, or run keelson as a server of its own")
	}
	if o.Peers != "" {
		return errors.New("this server cannot have other members: remove --peers and KEELSON_PEERS, or run keelson as a server of its own")
	}
	o.ListenClientURLs = config.URLs{u}
	o.AdvertiseClientURLs = config.Default().AdvertiseClientURLs // the advertised URL is replaced after binding
	o.EnsureDefaults()
	if err := o.Validate(); err != nil {
		return err
	}
	if err := o.BackupDestination().CheckClient(); err != nil { // the server would notice only after the takeover of kine's data
		return err
	}
	if err := CheckTracing(o); err != nil {
		return err
	}
	if others, _ := o.Others(); len(others) > 0 || o.Discovers() {
		return errors.New("this server cannot have other members")
	}
	if o.InitialRootPasswordFile != "" {
		return errors.New("this server does not take --initial-root-password-file, because the client that it configures has no password: " +
			"remove the flag, and create users through the API")
	}
	o.ListenPeerURLs = nil
	return nil
}

// MaxSocketPath is the maximum length of a Unix socket's path on Linux.
const MaxSocketPath = 107

// StartInstance starts a server, and returns once the server is ready for clients. The server runs until ctx ends or Close is called.
func StartInstance(ctx context.Context, o config.Options, env Environment) (*Instance, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	env.AdvertiseBound = true
	env.SocketMode = 0o600
	env.StopTimeout = requestGrace
	node, err := Open(ctx, o, env)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(ctx)
	in := &Instance{Process: node, stop: stop, done: make(chan struct{}), patience: closeTimeout}
	if o.BackupContinuous != 0 { // the program may exit as soon as Close returns
		in.patience += ship.StopTime
	}
	ready := node.Store().Ready()
	go func() {
		err := in.run(ctx, ready)
		stop()
		in.cleanUp() // clean up first: after Process.Close, another server may open the store
		in.err = errors.Join(err, in.Backups().NotUploaded(), in.Process.Close())
		close(in.done)
		in.cleanUp()
	}()
	select {
	case <-ready:
		return in, nil
	case <-ctx.Done():
		return nil, cmp.Or(in.Close(), ctx.Err())
	}
}

// run lets the server begin again only until it is ready. From then on the caller holds the Process.
func (in *Instance) run(ctx context.Context, ready <-chan struct{}) error {
	for {
		ended := in.Process.Run(ctx)
		if wait.Closed(ready) {
			return ended
		}
		next, err := in.Process.Next(ctx, ended)
		if next == nil {
			return err
		}
		in.Process = next
	}
}

// AtStop registers fn to run when the server stops. If the server has already stopped, fn runs at once.
func (in *Instance) AtStop(fn func()) {
	in.mu.Lock()
	in.cleanups = append(in.cleanups, fn)
	in.mu.Unlock()
	select {
	case <-in.done:
		in.cleanUp()
	default:
	}
}

func (in *Instance) cleanUp() {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, fn := range in.cleanups {
		fn()
	}
	in.cleanups = nil
}

// Register keeps the server's metrics registered in r until the server stops. r may be nil.
func (in *Instance) Register(r prometheus.Registerer) error {
	if r == nil {
		return nil
	}
	if err := r.Register(in.Metrics()); err != nil {
		return fmt.Errorf("register the metrics: %w", err)
	}
	in.AtStop(func() { r.Unregister(in.Metrics()) })
	return nil
}

// Done returns a channel that is closed when the server has stopped and has closed its store.
func (in *Instance) Done() <-chan struct{} { return in.done }

// Close stops the server, and returns the server's failure, if any. It is safe to call Close more than once.
func (in *Instance) Close() error {
	in.stop()
	select {
	case <-in.done:
		return in.err
	case <-time.After(in.patience):
		return fmt.Errorf("the storage is slow, so the server continues to close it in the background: %w", context.DeadlineExceeded)
	}
}
