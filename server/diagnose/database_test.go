package diagnose_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/operator"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// Each fault hits an open log. The first way of its plan must end it.
func TestDatabase(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	admin := func(t *testing.T, database, sql string) {
		_, err := db.QueryIn(t.Context(), database, sql)
		assert.OK(t, err)
	}
	admin(t, "postgres", "CREATE ROLE r LOGIN PASSWORD 'p'")
	admin(t, "postgres", "CREATE DATABASE d OWNER r")
	password := filepath.Join(t.TempDir(), "password")
	assert.OK(t, os.WriteFile(password, []byte("p"), 0o600))
	log, err := postgres.Open(t.Context(), postgres.Options{URL: "postgres://r@" + db.Address() + "/d?sslmode=disable", PasswordFile: password})
	assert.OK(t, err)
	defer log.Close()
	obstacle := func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		defer cancel()
		_, err := log.Obstacle(ctx)
		return err
	}
	const disconnect = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'r'"
	for _, c := range []struct{ in, fault, cause, putBack string }{
		{"postgres", "ALTER ROLE r CONNECTION LIMIT 0", "too many connections for role", ""},
		{"postgres", "ALTER DATABASE d CONNECTION LIMIT 0", "too many connections for database", ""},
		{"postgres", "ALTER DATABASE d ALLOW_CONNECTIONS false", "not currently accepting", ""},
		{"postgres", "REVOKE CONNECT ON DATABASE d FROM PUBLIC, r", "permission denied", ""},
		{"postgres", "ALTER ROLE r NOLOGIN", "not permitted to log in", ""},
		{"postgres", "ALTER ROLE r PASSWORD 'new'", "password authentication failed", ""},
		{"postgres", "ALTER ROLE r SET default_transaction_read_only = on", "read_only", ""},
		{"d", "ALTER DATABASE d SET default_transaction_read_only = on", "read_only", ""},
		{"postgres", "ALTER SYSTEM SET default_transaction_read_only = on", "read_only", ""},
		{"d", "REVOKE INSERT ON keelson.log FROM r", "lacks privileges", ""},
		{"d", "REVOKE USAGE ON SCHEMA keelson FROM r", "may not use the schema", ""},
		{"d", "ALTER TABLE keelson.log ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "row-level security", ""},
		{"d", "ALTER TABLE keelson.servers ENABLE ROW LEVEL SECURITY, OWNER TO postgres; GRANT ALL ON keelson.servers TO r", "row-level security", ""},
		{"d", "ALTER SCHEMA keelson RENAME TO other", "no longer has the schema", "ALTER SCHEMA other RENAME TO keelson"},
		{"d", "ALTER TABLE keelson.log RENAME TO other", "has lost a table", "ALTER TABLE keelson.other RENAME TO log"},
	} {
		ok := t.Run(c.fault, func(t *testing.T) {
			admin(t, c.in, c.fault)
			admin(t, "postgres", "SELECT pg_reload_conf()")
			var plan remedy.Plan
			await.Success(t, "the cause", func(ctx context.Context) error {
				admin(t, "postgres", disconnect)
				var cause string
				if cause, plan = diagnose.Database(obstacle(ctx), diagnose.Client{PasswordFile: password}); !strings.Contains(cause, c.cause) {
					return fmt.Errorf("got %q", cause)
				}
				return nil
			})
			if c.putBack != "" { // the tables may as well have been dropped
				assert.Equal(t, len(plan), 0)
				admin(t, c.in, c.putBack)
				await.Success(t, "the cure", obstacle)
				return
			}
			operator.Follow(t, "storage_failing", plan.Without(func(w remedy.Way) bool { return w.Steps[0].Action == remedy.ActionQuote })[0], operator.Hands{
				remedy.ActionExecute:     func(s remedy.Step, _ string) { admin(t, c.in, s.Target) },
				remedy.ActionSetDatabase: func(s remedy.Step, _ string) { assert.OK(t, db.Set(t.Context(), s.Target, s.Value)) },
				remedy.ActionCorrect:     func(s remedy.Step, _ string) { assert.OK(t, os.WriteFile(s.Target, []byte("new"), 0o600)) },
			})
			await.Success(t, "the cure", obstacle)
		})
		if !ok {
			return // the next fault would find this one
		}
	}

	standby, err := db.Standby(t.Context())
	assert.OK(t, err)
	defer standby.Close()
	probe := func() error { return postgres.Probe(t.Context(), postgres.Options{URL: standby.URL("postgres")}) }
	_, plan := diagnose.Database(probe(), diagnose.Client{})
	operator.Follow(t, "no_leader", plan[1], operator.Hands{remedy.ActionExecute: func(s remedy.Step, _ string) {
		_, err := standby.Query(t.Context(), s.Target)
		assert.OK(t, err)
	}})
	assert.OK(t, probe())
}

// With several hosts, a standby among them is normal. The primary's refusal is the cause, and a promotion would make a second primary.
func TestStandbyBesideARefusal(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	standby, err := db.Standby(t.Context())
	assert.OK(t, err)
	defer standby.Close()
	full := pg.RunRefuser(t, db, "53300", "nein")
	url := strings.Replace(standby.URL("postgres"), standby.Address(), full.Address()+","+standby.Address(), 1)
	_, plan := diagnose.Database(postgres.Probe(t.Context(), postgres.Options{URL: url}), diagnose.Client{})
	if text := plan.String(); !strings.Contains(text, "pg_stat_activity") || strings.Contains(text, "pg_promote") {
		t.Errorf("got %v", plan)
	}
}

// A translated message must not hide the cause.
func TestRefusals(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	for code, want := range map[string]string{
		"53300": "pg_stat_activity", "28000": "pg_hba.conf", "53100": "pg_wal", "3D000": `CREATE DATABASE "d" OWNER "postgres"`,
		"57014": "statement_timeout = 0", "57P05": "idle_session_timeout = 0",
	} {
		err := postgres.Probe(t.Context(), postgres.Options{URL: pg.RunRefuser(t, db, code, "nein").URL("d")})
		if _, plan := diagnose.Database(err, diagnose.Client{Restore: []remedy.Step{remedy.Run("restore")}}); !strings.Contains(plan.String(), want) {
			t.Errorf("%s: got %v", code, plan)
		}
	}
}

// A database that responds needs no start. Its response is quoted, even if another host is down.
func TestUnclassifiedResponse(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	pooler := pg.RunRefuser(t, db, "08P01", "no such database: d")
	down := ports.Address(t)
	for url, want := range map[string]string{
		pooler.URL("d"): "no such database: d",
		strings.Replace(pooler.URL("d"), pooler.Address(), down+","+pooler.Address(), 1): "no such database: d",
		strings.Replace(db.URL("d"), "sslmode=disable", "sslmode=verify-full", 1):        "tls",
	} {
		cause, plan := diagnose.Database(postgres.Probe(t.Context(), postgres.Options{URL: url}), diagnose.Client{})
		if !strings.Contains(cause, want) || len(plan) > 0 {
			t.Errorf("got %q and %v, want %q", cause, plan, want)
		}
	}
}

func TestNewCAOfTheDatabase(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{TLS: true})
	trusted := filepath.Join(t.TempDir(), "ca.crt")
	trust := func(files pg.TLSFiles) {
		ca, err := os.ReadFile(files.CA)
		assert.OK(t, errors.Join(err, os.WriteFile(trusted, ca, 0o600)))
	}
	trust(db.TLSFiles())
	url := strings.Replace(db.URL("postgres"), "sslmode=disable", "sslmode=verify-ca&sslrootcert="+trusted, 1)
	probe := func(ctx context.Context) error { return postgres.Probe(ctx, postgres.Options{URL: url}) }
	assert.OK(t, probe(t.Context()))

	_, err := db.RenewTLS(t.Context())
	assert.OK(t, err)
	await.Success(t, "the cause", func(ctx context.Context) error {
		if cause, _ := diagnose.Database(probe(ctx), diagnose.Client{}); !strings.Contains(cause, "unknown authority") {
			return fmt.Errorf("got %q", cause)
		}
		return nil
	})
}

// After a failover, a start of the old primary would make a second one.
func TestDatabaseThatIsDownGetsALook(t *testing.T) {
	down := ports.Address(t)
	cause, plan := diagnose.Database(postgres.Probe(t.Context(), postgres.Options{URL: "postgres://r@" + down + "/d"}), diagnose.Client{})
	assert.Equal(t, cause, down+" refuses the connection")
	assert.Equal(t, len(plan.Steps()), 1)
	assert.Equal(t, plan.Steps()[0].Words[0], "pg_isready")
}

// A database that stops ends its sessions with these codes. It may then need a start, so they must not count as a response.
func TestEndOfASession(t *testing.T) {
	for _, code := range []string{"57P01", "57P02"} {
		cause, _ := diagnose.Database(&pgconn.PgError{Code: code, Message: "terminating connection"}, diagnose.Client{})
		assert.Equal(t, cause, "")
	}
}
