package postgres

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/puddle/v2"
)

// pool holds a log's connections. It behaves like pgxpool, and is built on the same library, puddle. Package pgclient explains why
// pgxpool itself is not used.
type pool struct {
	*puddle.Pool[session]
	opts Options
	// A connection is replaced when its age reaches pool.lifetime plus a random time of up to pool.jitter. A lifetime of 0 means no limit.
	lifetime, jitter time.Duration
	sweepEvery       time.Duration
}

type session struct {
	pg   *pgconn.PgConn
	ends time.Time // when the connection expires; zero means never
}

func (s session) expired() bool { return !s.ends.IsZero() && time.Now().After(s.ends) }

// pingAfter is how long a connection may be idle before it is tested.
const pingAfter = time.Second

// newPool returns an empty pool. The map holds the URL's pgxpool parameters, such as pool_max_conn_lifetime.
func newPool(o Options, params map[string]string, config func() *pgconn.Config) (_ *pool, err error) {
	p := &pool{opts: o, lifetime: o.Lifetime, sweepEvery: min(time.Minute, o.IdleTime)}
	for name, d := range map[string]*time.Duration{
		"pool_max_conn_lifetime": &p.lifetime, "pool_max_conn_lifetime_jitter": &p.jitter, "pool_health_check_period": &p.sweepEvery,
	} {
		if text, ok := params[name]; ok {
			if *d, err = time.ParseDuration(text); err != nil {
				return nil, fmt.Errorf("%s in the database's URL must be a duration, such as 30m", name)
			}
		}
	}
	p.Pool, err = puddle.NewPool(&puddle.Config[session]{
		MaxSize: int32(o.Connections - 1), // the listening connection is outside the pool
		Constructor: func(ctx context.Context) (s session, err error) {
			s.pg, err = pgconn.ConnectConfig(ctx, config())
			if p.lifetime > 0 {
				s.ends = time.Now().Add(p.lifetime + rand.N(max(p.jitter, 1)))
			}
			return s, err
		},
		Destructor: func(s session) {
			ctx, cancel := context.WithTimeout(context.Background(), o.Answer)
			defer cancel()
			_ = s.pg.Close(ctx)
			select {
			case <-s.pg.CleanupDone():
			case <-ctx.Done():
			}
		},
	})
	return p, err
}

// get returns a connection that has worked within the last second.
func (p *pool) get(ctx context.Context) (*pooled, error) {
	for tries := 0; ; tries++ {
		r, err := p.Acquire(ctx)
		if err != nil {
			return nil, err
		}
		c := &pooled{r.Value().pg, r}
		if r.Value().expired() && tries < p.opts.Connections { // limit the tries: with a tiny lifetime, even new connections expire
			r.Destroy()
		} else if r.IdleDuration() <= pingAfter || p.ping(ctx, r) {
			return c, nil
		}
	}
}

// ping reports whether a connection works. If it returns false, the caller must not use or release the connection. If ctx ends first,
// the ping continues in the background, because cancelling it would close the connection.
func (p *pool) ping(ctx context.Context, r *puddle.Resource[session]) bool {
	works := make(chan bool)
	go func() {
		defer close(works)
		pinging, cancel := context.WithTimeout(context.Background(), p.opts.Answer)
		defer cancel()
		if r.Value().pg.Ping(pinging) != nil {
			r.Destroy()
			return
		}
		select {
		case works <- true:
		case <-ctx.Done():
			r.Release()
		}
	}()
	select {
	case ok := <-works:
		return ok
	case <-ctx.Done():
		return false
	}
}

// sweepUntil calls sweep periodically until the log is closed.
func (p *pool) sweepUntil(closed <-chan struct{}) {
	for tick := time.Tick(max(p.sweepEvery, time.Second)); ; {
		select {
		case <-closed:
			return
		case <-tick:
			p.sweep()
		}
	}
}

// sweep closes the idle connections that have expired, have been idle for too long, or exceed Options.IdleConnections.
func (p *pool) sweep() {
	for i, r := range p.AcquireAllIdle() {
		if i >= p.opts.IdleConnections || r.Value().expired() || r.IdleDuration() > p.opts.IdleTime {
			r.Destroy()
		} else {
			r.ReleaseUnused()
		}
	}
}

// pooled is a connection that was taken from the pool.
type pooled struct {
	pg       *pgconn.PgConn
	resource *puddle.Resource[session] // nil after Release
}

// Release returns the connection to the pool, or closes a connection that is busy, in a transaction or expired.
// Further calls do nothing.
func (c *pooled) Release() {
	r := c.resource
	c.resource = nil
	switch {
	case r == nil:
	case c.pg.IsClosed() || c.pg.IsBusy() || c.pg.TxStatus() != 'I' || r.Value().expired():
		r.Destroy()
	default:
		r.Release()
	}
}
