package server

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/test/kit/pg"
)

// ErrNotDurable means that the settings of Postgres allow it to lose acknowledged writes.
var ErrNotDurable = errors.New("server: Postgres is not durable")

// Postgres is a PostgreSQL server with default performance settings. Every run gets a new server and data directory.
// So no run inherits checkpoints, dead rows, recycled WAL segments or pending writes.
type Postgres struct{ server *pg.Server }

// StartPostgres starts Postgres with its files on disk, which takes a second or two. It raises max_connections, because the default is
// too low for kine. The higher limit does not slow the other benchmarked servers.
func StartPostgres(ctx context.Context) (*Postgres, error) {
	s, err := pg.Start(ctx, pg.Options{Durable: true, Settings: map[string]string{"max_connections": strconv.Itoa(kineAtMost)}})
	if err != nil {
		return nil, fmt.Errorf("start Postgres: %w", err)
	}
	return &Postgres{s}, nil
}

// DescribePostgres starts a server, checks that its settings are durable, and returns a description for the report.
func DescribePostgres(ctx context.Context) (string, error) {
	p, err := StartPostgres(ctx)
	if err != nil {
		return "", err
	}
	out, err := p.server.Query(ctx, "SHOW fsync; SHOW synchronous_commit; SHOW full_page_writes; SHOW server_version")
	if err := errors.Join(err, p.Close("")); err != nil {
		return "", err
	}
	lines := strings.Split(out, "\n")
	if len(lines) != 4 || lines[0] != "on" || lines[1] != "on" || lines[2] != "on" {
		return "", fmt.Errorf("%w: fsync, synchronous_commit, full_page_writes, version: %q", ErrNotDurable, lines)
	}
	version, _, _ := strings.Cut(lines[3], " ") // drop the distribution's suffix
	return "PostgreSQL " + version + " runs with its defaults (fsync and synchronous_commit are on), except for a higher max_connections, which kine needs. Each run gets a new instance.", nil
}

// URL returns the database URL for server i. The URL's application_name identifies that server's connections.
func (p *Postgres) URL(i int) string {
	return p.server.URL(pg.Superuser) + "&application_name=" + url.QueryEscape(application(i))
}

// application returns the application_name that server i uses for its connections.
func application(i int) string { return "bench-" + strconv.Itoa(i+1) }

// Connections samples pg_stat_activity at regular intervals, and returns the highest number of connections that a single server had.
// A connection with an unknown application_name is counted for every server.
func (p *Postgres) Connections(ctx context.Context, servers int, during time.Duration) (int, error) {
	const samples = 6
	var script strings.Builder
	for range samples {
		fmt.Fprintf(&script, "DO $$ BEGIN PERFORM pg_sleep(%g); END $$;\n", during.Seconds()/samples)
		for i := range servers {
			script.WriteString("SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()")
			for other := range servers {
				if other != i {
					fmt.Fprintf(&script, " AND application_name <> '%s'", application(other))
				}
			}
			script.WriteString(";\n")
		}
	}
	out, err := p.server.Query(ctx, script.String()) // a single connection keeps the overhead low
	if err != nil {
		return 0, fmt.Errorf("count connections: %w", err)
	}
	return largest(out)
}

// largest parses one number per line and returns the maximum.
func largest(lines string) (int, error) {
	most := 0
	for line := range strings.Lines(lines) {
		n, err := strconv.Atoi(strings.TrimSpace(line))
		if err != nil {
			return 0, fmt.Errorf("count connections: %w", err)
		}
		most = max(most, n)
	}
	return most, nil
}

// Close kills the server and removes its data. If a file name is given, Close appends the end of Postgres's log to that file.
func (p *Postgres) Close(log string) error {
	tail := p.server.LogTail()
	if err := p.server.Close(); err != nil {
		return fmt.Errorf("end Postgres: %w", err)
	}
	if log == "" {
		return nil
	}
	f, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return fmt.Errorf("keep the log of Postgres: %w", err)
	}
	_, err = fmt.Fprintf(f, "\nThe log of Postgres ends:\n%s", tail)
	return errors.Join(err, f.Close())
}
