package catalog

import (
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/test/kit/pg"
)

// A host must not take a standby's catalog for the newest one: it would miss changes, or report a loss.
func TestReadProvesThePrimary(t *testing.T) {
	t.Parallel()
	primary := pg.Run(t, pg.Options{})
	config := must(pgconn.ParseConfig(primary.URL("postgres")))
	open := func() Catalog {
		c := must(OpenPostgres(t.Context(), func() (*pgconn.Config, error) { return config.Copy(), nil }, "host"))
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	writer := open()
	balancer := pg.NewBalancer(t, primary)
	config.DialFunc = balancer.Dial
	reader := open()
	put(t, writer, "a", &Entry{Name: "a"})

	balancer.Divert("split_part") // of headSQL
	_, err := reader.Read(t.Context(), 0)
	wantError(t, err, "during recovery")
}
