package load

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

// Postgres lists the loads for servers on Postgres. They are a subset of the loads that All returns, with some extra measures.
func Postgres() []Load {
	const (
		enough = 3 * time.Minute // long enough for Postgres to start, and for kine, which is slow
		same   = "several servers read no differently from one"
	)
	var loads []Load
	for _, name := range []string{"create-100", "get-100", "watch-10", "list"} {
		l := byName(name)
		l.Timeout = enough
		switch name {
		case "create-100":
			l.Shares = []string{"create-100.share"}
			l.Measures = append(l.Measures,
				Measure{"create-100.share", "the slower server's share of these creates", Share},
				Measure{"create-100.connections", "Postgres connections per server during these creates", Number})
		case "list":
			l.Without = map[string]string{server.KeelsonPostgresTwo: same}
		}
		loads = append(loads, l)
	}
	return loads
}

// countConnections repeatedly counts each server's database connections during the measurement. The returned function waits for
// the counting to end, and returns the highest count of any single server. Without a database, it returns 0.
func (n *node) countConnections(ctx context.Context, p plan) func() (int, error) {
	if n.database == nil {
		return func() (int, error) { return 0, nil }
	}
	most := 0
	done := make(chan error, 1)
	go func() {
		var err error
		select {
		case <-ctx.Done():
			err = ctx.Err()
		case <-time.After(p.warm):
			most, err = n.database.Connections(ctx, len(n.procs), p.measure)
		}
		if err == nil && most == 0 {
			err = fmt.Errorf("%w: a server with a database and no connection to it", ErrWrong)
		}
		done <- err
	}()
	return func() (int, error) { err := <-done; return most, err }
}
