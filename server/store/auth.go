package store

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// CompleteAuth creates the key that signs auth tokens, if a restored store has authentication enabled but lacks that key.
// Creating the key is a write, so it fails on a Raft follower.
func CompleteAuth(ctx context.Context, data *sqllog.Store) error {
	if ix := data.Index(); !ix.AuthEnabled() || len(ix.TokenKey()) > 0 {
		return nil
	}
	_, err := data.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), mvcc.NewEnableAuth(), 0)
	return err
}

// firstRoot implements Auth.InitialRootPassword. These rules hold:
//
//  1. After a start the server answers no client, and is not ready, until its index has authentication on.
//  2. One request creates root if necessary, and turns authentication on. So a crash leaves all of it or nothing. The evaluator ignores
//     the request while authentication is on, so any number of servers may send it.
//  3. No password is ever changed. If root exists with another one, the server sends no request, because that could lock everybody out.
type firstRoot struct {
	*Store
	admit chan struct{}         // closed when rule 1 no longer holds the clients back
	why   atomic.Pointer[error] // what the clients wait for

	// Only run uses these fields. They have the last comparison with the password, because a comparison is slow.
	compared []byte
	same     bool
}

// An attempt to create root may take firstRootTimeout. The next one follows after firstRootRetry.
const (
	firstRootTimeout = 15 * time.Second
	firstRootRetry   = 200 * time.Millisecond
)

var errNoFirstRoot = errors.New("this server serves no clients until it has turned authentication on, as --initial-root-password-file asks")

// newFirstRoot is called when the index has been loaded.
func (s *Store) newFirstRoot() *firstRoot {
	r := &firstRoot{Store: s, admit: make(chan struct{})}
	r.why.Store(&errNoFirstRoot)
	if s.Data.Index().AuthEnabled() {
		close(r.admit)
	} else {
		s.logger.Info(errNoFirstRoot.Error())
	}
	return r
}

// AwaitAdmission waits until the front may accept clients. It reports false if ctx ends first. Probes and metrics need not wait.
func (s *Store) AwaitAdmission(ctx context.Context) bool {
	select {
	case <-s.Guard.Asked():
	case <-ctx.Done():
		return false
	}
	if s.root.pending() == nil {
		return true
	}
	select {
	case <-s.root.admit:
		return true
	case <-ctx.Done():
		return false
	}
}

// pending returns why the clients must wait, or nil. The receiver may be nil.
func (r *firstRoot) pending() error {
	if r == nil || wait.Closed(r.admit) {
		return nil
	}
	return *r.why.Load()
}

// run turns authentication on if necessary, calls ready, and returns when ctx ends.
func (r *firstRoot) run(ctx context.Context, ready func()) error {
	if r.pending() != nil {
		if err := r.establish(ctx); err != nil || ctx.Err() != nil {
			return err
		}
		close(r.admit)
	}
	ready()
	r.reportPassword(ctx)
	<-ctx.Done()
	return nil
}

// establish tries until authentication is on, or ctx ends.
func (r *firstRoot) establish(ctx context.Context) error {
	cost := int(r.Settings.BcryptCost)
	if cost > bcrypt.MaxCost { // bcrypt itself replaces a cost that is too low
		cost = bcrypt.DefaultCost
	}
	hash, err := bcrypt.GenerateFromPassword([]byte(r.opts.Auth.InitialRootPassword), cost)
	if err != nil {
		return fmt.Errorf("hash the initial password of root: %w", err)
	}
	var failing logging.Reminder
	for {
		err := r.attempt(ctx, hash)
		if r.Data.Index().AuthEnabled() || ctx.Err() != nil {
			return nil
		}
		if err != nil {
			why := fmt.Errorf("%w: %w", errNoFirstRoot, err)
			r.why.Store(&why)
			if failing.Due(err.Error()) {
				r.logger.Warn(errNoFirstRoot.Error(), "error", err, "advice", "remove the cause, or restart this server without the flag")
			}
		}
		wait.Sleep(ctx, firstRootRetry)
	}
}

func (r *firstRoot) attempt(ctx context.Context, hash []byte) error {
	ctx, cancel := context.WithTimeout(ctx, firstRootTimeout)
	defer cancel()
	switch ix, err := r.Data.Linearizable(ctx); {
	case err != nil || ix.AuthEnabled():
		return err
	case ix.User(mvcc.RootName) != nil && ix.User(mvcc.RootName).Options.GetNoPassword():
		return errors.New("the user root exists without a password: restart without the flag, run 'etcdctl user delete root', and add the flag again")
	case ix.User(mvcc.RootName) != nil && !r.rootHasPassword(ix):
		return errors.New("the user root exists with another password: put it into the file, or restart without the flag and run 'etcdctl user delete root'")
	}
	if r.raft == nil {
		return AddFirstRoot(ctx, r.Data, hash)
	}
	leader, err := r.raft.Leader(ctx)
	switch {
	case err != nil:
		return err
	case leader == nil:
		return AddFirstRoot(ctx, r.Data, hash)
	}
	// The leader may run without the flag, as it does in a rolling restart.
	switch a, err := leader.Answer(ctx, FirstRootMethod, hash); {
	case err != nil:
		return err
	case a.Err != nil:
		return errors.New(status.Convert(a.Err).Message())
	default:
		// The caller ignores the error if authentication is on now. A leader with 0.6 ignores the request if the store has had users.
		return cmp.Or(r.Data.Await(ctx, a.Position), errOldLeader)
	}
}

var errOldLeader = errors.New("the leader runs an older version: upgrade it too")

// rootHasPassword reports whether root exists, and has the password in the file.
func (r *firstRoot) rootHasPassword(ix *mvcc.Index) bool {
	var hash []byte
	if root := ix.User(mvcc.RootName); root != nil {
		hash = root.Password
	}
	if !bytes.Equal(hash, r.compared) {
		r.compared = hash
		r.same = bcrypt.CompareHashAndPassword(hash, []byte(r.opts.Auth.InitialRootPassword)) == nil
	}
	return r.same
}

// FirstRootMethod names the call with which a follower asks the leader for AddFirstRoot. The request is the hash.
const FirstRootMethod = "/keelson.peer.v1.Peer/FirstRoot"

// AddFirstRoot turns authentication on, and creates the user root if it is missing. hash is bcrypt's hash of the password.
// It is a write, so it fails on a Raft follower.
func AddFirstRoot(ctx context.Context, data *sqllog.Store, hash []byte) error {
	if _, err := bcrypt.Cost(hash); err != nil {
		return errors.New("the initial password of root is not hashed with bcrypt")
	}
	request := &mvcc.FirstRoot{EnableAuth: *mvcc.NewEnableAuth(), Hash: hash}
	_, err := data.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), request, 0)
	return err
}

// rootReadRetry is the pause after a failed read of the users.
const rootReadRetry = time.Second

// reportPassword logs whether root has the password in the file, with which the commands and the chart's hooks log in.
func (r *firstRoot) reportPassword(ctx context.Context) {
	for ctx.Err() == nil {
		switch ix, err := r.Data.Linearizable(ctx); { // a member that catches up must not judge an old state
		case err != nil:
			wait.Sleep(ctx, rootReadRetry)
		case r.rootHasPassword(ix):
			r.logger.Info("root has the password in --initial-root-password-file")
			return
		default:
			r.logger.Warn("the password in --initial-root-password-file is not root's password: the flag never changes a password",
				"advice", "set it with 'etcdctl user passwd root'. Or put root's password into the file, which is read at the next start")
			return
		}
	}
}

// Clock is the time on which the servers of one store agree, even if their own clocks differ by hours. It dates simple tokens.
//
// On Postgres it is the database's clock. In a cluster it is the clock of the member that is furthest ahead. That choice does not
// depend on who leads, and never sets the time back while a member runs. So an expired token stays expired.
//
// A server asks the database or the members each time it reads the clock. If nobody answers, it counts on from the last answer.
type Clock struct {
	machine machine.Machine

	mu     sync.Mutex
	millis int64     // the last reading, since 1970
	at     time.Time // when that reading was taken, by the monotonic clock; zero before the first
	agreed bool      // a reading has come from the database or from the members
}

var errNoClock = errors.New("neither the database nor a member has told this server the time")

func (c *Clock) read() (time.Time, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.agreed {
		return time.Time{}, errNoClock
	}
	return time.UnixMilli(c.millis).Add(time.Since(c.at)), nil
}

// Set takes the database's time.
func (c *Clock) Set(millis int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.millis = millis
	c.at = time.Now()
	c.agreed = true
}

// Advance moves the clock forward to another member's time, or to this machine's. It returns the new time.
func (c *Clock) Advance(millis int64) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	millis = max(millis, c.machine.Now().UnixMilli())
	if counted := c.millis + now.Sub(c.at).Milliseconds(); !c.at.IsZero() && counted >= millis {
		return counted
	}
	c.millis = millis
	c.at = now
	return millis
}

// Agree records that the clock has heard all that it can from the other members.
func (c *Clock) Agree() {
	c.Advance(0)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.agreed = true
}

// clockTimeout bounds the wait for the first answer of the database or of a member.
const clockTimeout = 2 * time.Second

// Now implements token.Clock.
func (s *Store) Now() (time.Time, error) {
	ctx, cancel := context.WithTimeout(context.Background(), clockTimeout)
	defer cancel()
	s.Group.SyncClock(ctx)
	return s.Clock.read()
}
