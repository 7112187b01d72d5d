package postgres

import (
	"testing"

	"github.com/keelson-io/keelson/test/pg"
)

func TestProbe(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	for _, c := range []struct {
		change string
		works  bool
	}{
		{"CREATE ROLE probed LOGIN PASSWORD 'first'", true},
		{"ALTER ROLE probed CONNECTION LIMIT 0", true},
		{"ALTER ROLE probed PASSWORD 'second'", false},
		{"ALTER ROLE probed PASSWORD 'first' CONNECTION LIMIT -1", true},
		{"ALTER ROLE probed SET default_transaction_read_only = on", false},
	} {
		if _, err := s.Query(t.Context(), c.change); err != nil {
			t.Fatal(err)
		}
		if err := Probe(t.Context(), Options{URL: "postgres://probed:first@" + s.Address() + "/postgres?sslmode=disable"}); (err == nil) != c.works {
			t.Errorf("after %s: got %v", c.change, err)
		}
	}
}
