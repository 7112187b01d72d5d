package equals

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/logging"
)

// This file tracks the servers that share a log. Every few seconds each server announces itself in the database, with the position that it
// has applied. A server that stops announcing itself counts as dead after a while.
//
// The server that has run longest is the keeper. It does the shared work, such as scrubbing. That work is safe to repeat. So it does
// no harm if for a moment there are two keepers, or none.
//
// The roster knows neither SQL nor etcd, so each server describes itself in opaque bytes. Call Roster.Run only once. All other
// methods are safe for concurrent use.

const (
	announceEvery = 5 * time.Second
	pollEvery     = 500 * time.Millisecond // the time between announcements while Roster.Reached waits
	leaveTimeout  = 2 * time.Second        // the timeout for announcing that this server leaves
)

// rosterLog is the part of a shared log that the roster uses.
type rosterLog interface {
	Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error)
}

// rosterOptions configures a Roster. All fields but Rename are required.
type rosterOptions struct {
	Log    rosterLog
	Logger *slog.Logger
	// Position returns the last log position that this server has applied.
	Position func() int64
	// BecameKeeper is called when this server becomes the keeper, the server that does the shared work. It must not block.
	BecameKeeper func()
	// Rename returns a new ID and description for this server. It is called if Log refuses an announcement because the ID is taken. Log
	// shows that by listing another process under the ID.
	Rename func(self drivers.Server) (id uint64, info []byte, err error)
}

// Roster is the list of the servers that are alive.
type Roster struct {
	opts  rosterOptions
	hurry chan struct{} // asks Run to announce at once
	quit  chan struct{} // closed by Quit

	mu      sync.Mutex
	updated chan struct{} // closed, and replaced, after each announcement
	self    drivers.Server
	servers []drivers.Server
	at      time.Time // the time of the last successful announcement
	keeper  bool
	gone    bool // set by Quit
}

// newRoster returns an empty roster.
func newRoster(opts rosterOptions) *Roster {
	return &Roster{opts: opts, hurry: make(chan struct{}, 1), quit: make(chan struct{}), updated: make(chan struct{})}
}

// Join announces this server with its ID and description. Call Join before Run, and again when the description changes.
func (r *Roster) Join(ctx context.Context, id uint64, info []byte) error {
	r.mu.Lock()
	r.self.ID, r.self.Info = id, info
	if r.self.Instance == (drivers.BatchID{}) {
		_, _ = rand.Read(r.self.Instance[:]) // it never fails
	}
	r.mu.Unlock()
	return r.announce(ctx)
}

// Self returns this server's own entry.
func (r *Roster) Self() drivers.Server {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.self
}

// Quit removes this server from the roster permanently, while the process keeps running. Quit does not block.
//
// Call Quit when the log has lost or replaced entries. The position that this server announces would then refer to the old entries, and
// mislead the other servers.
func (r *Roster) Quit() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.gone {
		r.gone = true
		close(r.quit)
	}
}

// Run announces this server periodically. When ctx ends or Quit is called, Run announces that the server leaves. Even after Quit, Run
// does not return until ctx ends.
func (r *Roster) Run(ctx context.Context) error {
	ticker := time.NewTicker(announceEvery)
	defer ticker.Stop()
	var failing logging.Reminder
	for {
		select {
		case <-ctx.Done():
			r.leave(ctx)
			return nil
		case <-r.quit:
			r.leave(ctx)
			<-ctx.Done()
			return nil
		case <-ticker.C:
		case <-r.hurry:
		}
		switch err := r.announce(ctx); {
		case err == nil:
			failing.Over()
		case ctx.Err() == nil && failing.Due(err.Error()):
			r.opts.Logger.Warn("this server cannot announce itself to the others", "error", err)
		}
	}
}

// leave announces that this server is gone. If that fails, the other servers still find out, because its announcements stop.
func (r *Roster) leave(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer cancel()
	self := r.Self()
	self.Leaving = true
	_, _ = r.opts.Log.Announce(ctx, self)
}

// announce writes this server's entry, and reads the entries of the others.
func (r *Roster) announce(ctx context.Context) error {
	r.mu.Lock()
	if r.gone {
		r.mu.Unlock()
		return nil
	}
	self := r.self
	self.Position = r.opts.Position()
	r.mu.Unlock()
	servers, err := r.claim(ctx, self)
	if err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, s := range servers {
		if !slices.ContainsFunc(r.servers, func(old drivers.Server) bool { return old.Instance == s.Instance }) && s.Instance != self.Instance {
			r.opts.Logger.Info("another server shares the log", "member_id", fmt.Sprintf("%x", s.ID))
		}
	}
	for _, old := range r.servers {
		if !slices.ContainsFunc(servers, func(s drivers.Server) bool { return old.Instance == s.Instance }) {
			r.opts.Logger.Info("a server that shared the log is gone", "member_id", fmt.Sprintf("%x", old.ID))
		}
	}
	if r.gone {
		return nil // Quit was called during the announcement
	}
	was := r.keeperLocked()
	r.servers, r.at = servers, time.Now()
	if r.keeper = len(servers) > 0 && servers[0].Instance == self.Instance; r.keeper && !was {
		r.opts.BecameKeeper()
	}
	close(r.updated)
	r.updated = make(chan struct{})
	return nil
}

// claim announces self. While its ID is taken, claim changes this server's ID and tries again.
func (r *Roster) claim(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	for {
		servers, err := r.opts.Log.Announce(ctx, self)
		taken := slices.ContainsFunc(servers, func(s drivers.Server) bool { return s.ID == self.ID && s.Instance != self.Instance })
		if err != nil || !taken || r.opts.Rename == nil {
			return servers, err
		}
		if self.ID, self.Info, err = r.opts.Rename(self); err != nil {
			return nil, err
		}
		r.mu.Lock()
		r.self.ID, r.self.Info = self.ID, self.Info
		r.mu.Unlock()
	}
}

// Servers returns the live servers. The first is the keeper, the server that has run longest. The caller must not modify the slice.
func (r *Roster) Servers() []drivers.Server {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.servers
}

// Keeper reports whether this server is the keeper: the server that has run longest, and does the shared work. It returns false if the
// last successful announcement is older than drivers.PresenceTTL.
func (r *Roster) Keeper() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.keeperLocked()
}

func (r *Roster) keeperLocked() bool {
	return r.keeper && !r.gone && time.Since(r.at) < drivers.PresenceTTL
}

// Reached waits until every other live server has applied the log up to a position.
func (r *Roster) Reached(ctx context.Context, position int64) error {
	for {
		r.mu.Lock()
		updated := r.updated
		behind := slices.ContainsFunc(r.servers, func(s drivers.Server) bool { return s.Instance != r.self.Instance && s.Position < position })
		fresh := time.Since(r.at) < 2*announceEvery
		r.mu.Unlock()
		if !behind && fresh {
			return nil
		}
		select {
		case <-updated:
		case <-time.After(pollEvery):
			select {
			case r.hurry <- struct{}{}:
			default:
			}
		case <-ctx.Done():
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}
}
