package simdb

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
)

// presence is a row of the list of servers. The list begins with the server that has run longest.
type presence struct {
	drivers.Server
	seen time.Time
}

func (p presence) alive() bool { return time.Since(p.seen) < drivers.PresenceTTL }

// Announce implements drivers.Shared.
func (l *Log) Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	return l.announce(ctx, self, func(presence) bool { return true })
}

// Claim implements equals.Remote.
func (l *Log) Claim(ctx context.Context, self drivers.Server, ended drivers.BatchID) ([]drivers.Server, error) {
	return l.announce(ctx, self, func(other presence) bool { return !other.alive() || other.Instance == ended })
}

// announce replaces the row of another process only if the function agrees.
func (l *Log) announce(ctx context.Context, self drivers.Server, replaces func(presence) bool) ([]drivers.Server, error) {
	self.Info = bytes.Clone(self.Info)
	return ask(ctx, l, func(b *backend) (alive []drivers.Server, _ error) {
		db, now := b.db, presence{self, time.Now()}
		db.mu.Lock()
		defer db.mu.Unlock()
		i := slices.IndexFunc(db.servers, func(p presence) bool { return p.ID == self.ID })
		switch isOwn := i >= 0 && db.servers[i].Instance == self.Instance; {
		case self.Leaving && isOwn:
			db.servers = slices.Delete(db.servers, i, i+1)
		case self.Leaving:
		case isOwn:
			db.servers[i] = now
		case i < 0:
			db.servers = append(db.servers, now)
		case replaces(db.servers[i]):
			db.servers = append(slices.Delete(db.servers, i, i+1), now)
		}
		for _, p := range db.servers {
			if p.Info = bytes.Clone(p.Info); p.alive() {
				alive = append(alive, p.Server)
			}
		}
		return alive, nil
	})
}
