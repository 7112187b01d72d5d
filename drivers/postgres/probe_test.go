package postgres

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/pg"
)

func TestProbe(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	for _, c := range []struct {
		change string
		works  bool
	}{
		{"CREATE ROLE probed LOGIN PASSWORD 'first'", true},
		{"ALTER ROLE probed CONNECTION LIMIT 0", false},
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

func TestCheckTables(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	alter := func(sql string) {
		if _, err := s.Query(t.Context(), sql); err != nil {
			t.Fatal(err)
		}
	}
	alter("CREATE ROLE checked LOGIN PASSWORD 'p'")
	alter("GRANT CREATE ON DATABASE postgres TO checked")
	l, err := Open(t.Context(), Options{URL: "postgres://checked:p@" + s.Address() + "/postgres?sslmode=disable"})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	for _, c := range [][2]string{
		{"ALTER TABLE keelson.log SET UNLOGGED", "keelson.log SET LOGGED"},
		{"ALTER TABLE keelson.log SET LOGGED", ""},
		{"REVOKE DELETE ON keelson.log FROM checked", "GRANT"},
	} {
		alter(c[0])
		if fault, err := l.CheckTables(t.Context()); err != nil || !strings.Contains(fault, c[1]) || (fault == "") != (c[1] == "") {
			t.Errorf("after %s: got %q, %v", c[0], fault, err)
		}
	}
}
