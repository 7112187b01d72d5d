package migrate

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
)

// FuzzPlace puts a password into a database's address, with any characters around it. No description or error may show the password.
func FuzzPlace(f *testing.F) {
	forms := []string{
		"postgres://user:%s@host:5432/db?datastore-name=a", "kine+postgres://user:%s@host/db", "kine+mysql://user:%s@tcp(host:3306)/db",
		"mysql://user:%s@host/db", "https://user:%s@host:2379", "user:%s@tcp(host)/db",
	}
	for i := range forms {
		f.Add(uint8(i), "a/", "?b#")
		f.Add(uint8(i), "/", "?")
		f.Add(uint8(i), "a@b/", "?;")
	}
	f.Fuzz(func(t *testing.T, form uint8, before, after string) {
		const password = "Hunter2Hunter2"
		text := fmt.Sprintf(forms[int(form)%len(forms)], before+password+after)
		if p, err := ParseTarget(text); strings.Contains(fmt.Sprint(p, err), password) {
			t.Errorf("%q is shown as %q, with error %v", text, p, err)
		}
	})
}

// FuzzParameter checks that the database gets a parameter of its URL unchanged, after the log's name and the password are taken out.
func FuzzParameter(f *testing.F) {
	f.Add("-c search_path=a+b")
	f.Fuzz(func(t *testing.T, value string) {
		if strings.Contains(value, "\x00") {
			return
		}
		p, err := ParseTarget("postgres://user@host/db?datastore-name=a&password=old&sslmode=disable&options=" + strings.ReplaceAll(url.QueryEscape(value), "+", "%20"))
		if err != nil {
			t.Fatal(err)
		}
		source, err := withPassword(kinetable.Postgres, p.Where, "new")
		if err != nil {
			t.Fatal(err)
		}
		config, err := pgconn.ParseConfig(source)
		if err != nil || config.RuntimeParams["options"] != value || config.Password != "new" || p.Log != "a" {
			t.Errorf("%q arrives as %s, with error %v", value, source, err)
		}
	})
}
