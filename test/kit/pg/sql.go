package pg

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/test/kit/await"
)

// Query runs statements in the database "postgres" and stops at the first error.
// The result is the output of psql -At: one line per row, with a vertical bar between columns.
func (s *Server) Query(ctx context.Context, sql string) (string, error) {
	return s.QueryIn(ctx, Superuser, sql)
}

// QueryIn is like Query, but runs in the given database.
func (s *Server) QueryIn(ctx context.Context, database, sql string) (string, error) {
	return s.queryURL(ctx, s.URL(database), sql)
}

func (s *Server) queryURL(ctx context.Context, url, sql string) (string, error) {
	cmd := s.workspace.command(s.dir, "psql", "--no-psqlrc", "--no-password", "--quiet", "--no-align", "--tuples-only",
		"--set=ON_ERROR_STOP=1", "--file=-", url)
	cmd.Stdin = strings.NewReader(sql)
	out, err := run(ctx, cmd)
	if err != nil {
		return "", fmt.Errorf("pg: query: %w", err)
	}
	return strings.TrimSuffix(out, "\n"), nil
}

// DumpSQL returns the statements that make a database again, without owners and privileges. QueryIn runs them.
func (s *Server) DumpSQL(ctx context.Context, database string) (string, error) {
	return run(ctx, s.workspace.command(s.dir, "pg_dump", "--no-owner", "--no-privileges", s.URL(database)))
}

// Await repeats a query until it returns want.
func (s *Server) Await(ctx context.Context, sql, want string) error {
	return await.Poll(ctx, fmt.Sprintf("%q to answer %q", sql, want), func(ctx context.Context) error {
		got, err := s.Query(ctx, sql)
		if err == nil && got != want {
			return fmt.Errorf("it answers %q", got)
		}
		return err
	})
}

// CreateDatabase creates an empty database.
func (s *Server) CreateDatabase(ctx context.Context, name string) error {
	_, err := s.Query(ctx, "CREATE DATABASE "+identifier(name))
	return err
}

func identifier(name string) string { return `"` + strings.ReplaceAll(name, `"`, `""`) + `"` }
