package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// firstRoot implements Auth.InitialRootPassword. These rules hold:
//
//  1. The server answers no client, and is not ready, while its index has never had a user or a role.
//  2. One request creates root and turns authentication on. So a crash leaves all of it or nothing. The evaluator ignores the request
//     once the store has had a user or a role. So any number of servers may send it, and it never undoes an operator's change.
//  3. The server warns whenever it finds that the password is not in force.
type firstRoot struct {
	*Store
	admit   chan struct{}         // closed when rule 1 no longer holds the clients back
	why     atomic.Pointer[error] // what the clients wait for
	changed chan struct{}         // capacity 1; users, roles or authentication have changed
}

// An attempt to create root may take firstRootTimeout. The next one follows after firstRootRetry.
const (
	firstRootTimeout = 15 * time.Second
	firstRootRetry   = 200 * time.Millisecond
)

var errNoFirstRoot = errors.New("this server serves no clients until it has turned authentication on, as --initial-root-password-file asks")

func (s *Store) newFirstRoot() *firstRoot {
	r := &firstRoot{Store: s, admit: make(chan struct{}), changed: make(chan struct{}, 1)}
	r.why.Store(&errNoFirstRoot)
	return r
}

// attach is called when the index has been loaded.
func (r *firstRoot) attach() {
	if r.Data.Index().AuthUntouched() {
		r.logger.Info(errNoFirstRoot.Error())
		return
	}
	close(r.admit)
}

func (r *firstRoot) observe(u sqllog.Update) {
	if u.AuthAt != 0 {
		wait.Nudge(r.changed)
	}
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

// run creates root if necessary, calls ready, and then warns until ctx ends. The server must have been announced: before that, it may
// not know the other servers.
func (r *firstRoot) run(ctx context.Context, ready func()) error {
	if r.pending() != nil {
		if err := r.establish(ctx); err != nil || ctx.Err() != nil {
			return err
		}
		close(r.admit)
	}
	ready()
	r.watch(ctx)
	return nil
}

// establish tries until the store has had a user or a role, or ctx ends.
func (r *firstRoot) establish(ctx context.Context) error {
	cost := r.opts.Auth.BcryptCost
	if cost > bcrypt.MaxCost { // bcrypt itself replaces a cost that is too low
		cost = bcrypt.DefaultCost
	}
	hash, err := bcrypt.GenerateFromPassword([]byte(r.opts.Auth.InitialRootPassword), cost)
	if err != nil {
		return fmt.Errorf("hash the initial password of root: %w", err)
	}
	var failing reminder.Reminder
	for {
		err := r.attempt(ctx, hash)
		if !r.Data.Index().AuthUntouched() || ctx.Err() != nil {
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
	if ix, err := r.Data.Linearizable(ctx); err != nil || !ix.AuthUntouched() {
		return err
	}
	if err := r.mayEnableAuth(ctx); err != nil {
		return err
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
	case status.Code(a.Err) == codes.Unimplemented:
		return errors.New("the leader runs an older version: upgrade it too")
	case a.Err != nil:
		return errors.New(status.Convert(a.Err).Message())
	default:
		return r.Data.Await(ctx, a.Position)
	}
}

// FirstRootMethod names the call with which a follower asks the leader for AddFirstRoot. The request is the hash.
const FirstRootMethod = "/keelson.peer.v1.Peer/FirstRoot"

// AddFirstRoot creates the user root and turns authentication on, unless the store has had a user or a role. hash is bcrypt's hash of
// the password. It is a write, so it fails on a Raft follower.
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

// watch logs whether the password is in force: at the start, and whenever that changes.
func (r *firstRoot) watch(ctx context.Context) {
	var last string
	var compared []byte // the last hash that was compared with the password, because a comparison is slow
	var same bool
	for ctx.Err() == nil {
		ix, err := r.Data.Linearizable(ctx) // a member that catches up must not judge an old state
		if err != nil {
			wait.Sleep(ctx, rootReadRetry)
			continue
		}
		var hash []byte
		if root := ix.User(mvcc.RootName); root != nil {
			hash = root.Password
		}
		if !bytes.Equal(hash, compared) {
			compared = hash
			same = bcrypt.CompareHashAndPassword(hash, []byte(r.opts.Auth.InitialRootPassword)) == nil
		}
		log := r.logger.Warn
		text := ""
		var advice []any
		switch {
		case !ix.AuthEnabled():
			text = "authentication is OFF, although --initial-root-password-file is given: the flag acts only on a store that never had a user or a role"
			advice = []any{"advice", "make sure that the user root exists and has the role root, and run 'etcdctl auth enable'. Or remove the flag"}
		case !same:
			text = "the password in --initial-root-password-file is not root's password: the flag never changes a password"
			advice = []any{"advice", "set it with 'etcdctl user passwd root'. Or put root's password into the file, which is read at the next start"}
		default:
			log = r.logger.Info
			text = "authentication is on, and root has the password in --initial-root-password-file"
		}
		if text != last {
			last = text
			log(text, advice...)
		}
		select {
		case <-r.changed:
		case <-ctx.Done():
		}
	}
}
