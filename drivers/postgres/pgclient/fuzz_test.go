package pgclient

import (
	"errors"
	"regexp"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
)

// FuzzParse parses connection strings, and connects to nothing. An added parameter must leave the rest as pgconn reads it.
func FuzzParse(f *testing.F) {
	for _, source := range []string{
		"postgres://user:pass%3Fword@a:1,b:2/db?sslmode=disable&load_balance_hosts=random&keepalives_idle=5&pool_max_conns=3",
		"postgresql:///db?hostaddr=127.0.0.1,::1&options=-c%20search_path%3Da",
		`host=a port=1 password='it\'s' requiressl=1 ssl_min_protocol_version=TLSv1.3 options='--search-path=a\\ b'`,
		"hostaddr=127.0.0.1 password=", "user=a= password=b=", `password=a\`, "postgres://?host=/run", "postgres://a/db?password=b?",
	} {
		f.Add(source)
	}
	f.Setenv("PGPASSFILE", f.TempDir()+"/none")
	namesFile := regexp.MustCompile(`(?i)file|service|ssl(cert|key|root|crl)|%[67]`) // %6 and %7 begin escaped letters
	f.Fuzz(func(t *testing.T, source string) {
		if namesFile.MatchString(source) {
			return
		}
		config, client, err := Parse(source)
		if err != nil {
			if p, ok := errors.AsType[*ParamError](err); ok && p.Name == "" {
				t.Errorf("%v names no parameter", err)
			}
			return
		}
		for name := range client {
			if _, sent := config.RuntimeParams[name]; sent {
				t.Errorf("the client's parameter %s is sent to the database", name)
			}
		}
		SearchPath(config)
		want, err := pgconn.ParseConfig(source)
		if err != nil {
			return
		}
		got, err := pgconn.ParseConfig(With(source, "added", "a,b"))
		if err != nil || got.RuntimeParams["added"] != "a,b" || got.Host != want.Host || got.User != want.User || got.Password != want.Password || got.Database != want.Database {
			t.Errorf("%q is read differently from %q, with error %v", With(source, "added", "a,b"), source, err)
		}
	})
}
