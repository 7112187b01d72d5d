package postgres

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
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
		{"ALTER TABLE keelson.servers ENABLE ROW LEVEL SECURITY", ""},
		{"ALTER TABLE keelson.servers FORCE ROW LEVEL SECURITY", "keelson.servers NO FORCE"},
		{"REVOKE DELETE ON keelson.log FROM checked", "GRANT"},
	} {
		alter(c[0])
		if fault, err := l.CheckTables(t.Context()); err != nil || !strings.Contains(fault, c[1]) || (fault == "") != (c[1] == "") {
			t.Errorf("after %s: got %q, %v", c[0], fault, err)
		}
	}
}

// Rows that a policy hides are neither damaged nor lost, and a log must not be read without them.
func TestHiddenRows(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	admin := func(sql string) {
		_, err := s.Query(t.Context(), sql)
		assert.OK(t, err)
	}
	admin("CREATE ROLE hidden LOGIN PASSWORD 'p'; GRANT CREATE ON DATABASE postgres TO hidden")
	opts := Options{URL: "postgres://hidden:p@" + s.Address() + "/postgres?sslmode=disable"}
	l := open(t, opts)
	assert.OK(t, l.Append(t.Context(), drivers.End{}, &drivers.Batch{ID: drivers.BatchID{1}, Time: time.Now(), Entries: []drivers.Entry{{Kind: 1, Meta: []byte("m")}}}))
	for _, table := range []string{"log", "head", "ledger"} {
		admin("ALTER TABLE keelson." + table + " ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
		if err := l.Scan(t.Context(), drivers.ScanOptions{}, func([]drivers.Entry) error { return nil }); !errors.Is(err, drivers.ErrReadOnly) {
			t.Errorf("%s: Scan returned %v, want ErrReadOnly", table, err)
		}
		_, err := Open(t.Context(), opts)
		fault := pgclient.FaultOf(err)
		if fault.Kind != pgclient.RowSecurity {
			t.Fatalf("%s: Open returned %v", table, err)
		}
		admin(fault.Statement)
		assert.Equal(t, end(t, l).Position, 1)
	}
}

// Version 0.5 works with such tables.
func TestPolicyThatAllowsAllRows(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	admin := func(sql string) {
		_, err := s.Query(t.Context(), sql)
		assert.OK(t, err)
	}
	admin("CREATE ROLE allowed LOGIN PASSWORD 'p'; GRANT CREATE ON DATABASE postgres TO allowed")
	opts := Options{URL: "postgres://allowed:p@" + s.Address() + "/postgres?sslmode=disable"}
	l := open(t, opts)
	for _, table := range []string{"head", "log", "ledger", "servers"} {
		admin("ALTER TABLE keelson." + table + " ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
		admin("CREATE POLICY everything ON keelson." + table + " TO allowed USING (true)")
		open(t, opts)
	}
	// The sessions of l are older than the policies.
	await.Success(t, "a scan", func(ctx context.Context) error {
		return l.Scan(ctx, drivers.ScanOptions{}, func([]drivers.Entry) error { return nil })
	})
	l = open(t, opts)
	assert.OK(t, l.Append(t.Context(), drivers.End{}, &drivers.Batch{ID: drivers.BatchID{1}, Time: time.Now(), Entries: []drivers.Entry{{Kind: 1, Meta: []byte("m")}}}))
	assert.Equal(t, end(t, l).Position, 1)
	admin("CREATE POLICY nothing ON keelson.log AS RESTRICTIVE USING (false)")
	_, err := Open(t.Context(), opts)
	assert.Equal(t, pgclient.FaultOf(err).Kind, pgclient.RowSecurity)
}

func TestSetAsideTwice(t *testing.T) {
	s, name := sharedServer(t), strings.Repeat("a-", 24)
	for range 2 {
		for _, sql := range []string{"CREATE SCHEMA " + pgclient.Quote(name), pgclient.SetAside(name)} {
			_, err := s.Query(t.Context(), sql)
			assert.OK(t, err)
		}
	}
}

// The database may also hold the tables of an application, with policies of their own.
func TestPoliciesOfOtherTables(t *testing.T) {
	s := pg.Run(t, pg.Options{})
	admin := func(sql string) {
		_, err := s.Query(t.Context(), sql)
		assert.OK(t, err)
	}
	admin("CREATE ROLE guest LOGIN PASSWORD 'p'; GRANT CREATE ON DATABASE postgres TO guest")
	admin("CREATE TABLE audit_log (who text); CREATE POLICY everything ON audit_log USING (true); GRANT ALL ON audit_log TO guest")
	admin("CREATE SCHEMA app; CREATE TABLE app.log (who text); CREATE POLICY everything ON app.log USING (true)")
	admin("CREATE TABLE log (who text); CREATE POLICY own ON log USING (who = current_user)")
	l := open(t, Options{URL: "postgres://guest:p@" + s.Address() + "/postgres?sslmode=disable"})

	migration, err := pgconn.Connect(t.Context(), s.URL("postgres"))
	assert.OK(t, err)
	defer migration.Close(t.Context())
	assert.OK(t, run(t.Context(), migration, "BEGIN; LOCK TABLE audit_log, log"))
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if err := l.Append(ctx, drivers.End{}, &drivers.Batch{ID: drivers.BatchID{1}, Time: time.Now(), Entries: []drivers.Entry{{Kind: 1, Meta: []byte("m")}}}); err != nil {
		t.Fatalf("while other tables are locked, Append returned %v", err)
	}
	assert.OK(t, run(t.Context(), migration, "COMMIT"))

	admin("ALTER TABLE keelson.log ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
	if err := l.Scan(t.Context(), drivers.ScanOptions{}, func([]drivers.Entry) error { return nil }); !errors.Is(err, drivers.ErrReadOnly) {
		t.Errorf("Scan returned %v, want ErrReadOnly", err)
	}
}
