package postgres

import (
	"fmt"
	"log/slog"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// A search path does not select a log. So nobody with such a path gets the log with the default name, whether or not it exists.
func TestSearchPath(t *testing.T) {
	ctx, database := t.Context(), fmt.Sprint("paths_", shared.n.Add(1))
	url, quiet := pg.Database(t, sharedServer(t), database), slog.New(slog.DiscardHandler)
	refused := func(params string) {
		t.Helper()
		o := Options{URL: url + params, Logger: quiet}
		inspecting := o
		inspecting.ReadOnly = true
		_, draft := NewDraft(ctx, o)
		_, exists := Exists(ctx, o)
		_, hosted := OpenDatabase(ctx, o)
		for _, err := range []error{openAndClose(ctx, o), openAndClose(ctx, inspecting), draft, exists, hosted} {
			assert.Fails(t, err, "--datastore-name")
		}
		o.Name = "named"
		assert.OK(t, openAndClose(ctx, o))
	}
	setForRole := func(path string) {
		sql(t, Options{}, "ALTER ROLE postgres IN DATABASE "+database+" SET search_path = "+path)
	}
	for range 2 { // the log exists in the second round
		for _, params := range []string{
			"&search_path=a", "&search_path=%22$user%22,b,public", "&options=-c%20search_path%3Da", "&options=-cjit%3Doff%20--search-path%3Da",
		} {
			refused(params)
		}
		for _, path := range []string{"a, public", `"$user"`, "pg_catalog, a"} {
			setForRole(path)
			refused("")
		}
		assert.OK(t, openAndClose(ctx, Options{URL: url + "&search_path=keelson", Logger: quiet}))
		for _, path := range []string{`"$user", public, extensions`, "pg_catalog, pg_temp", "''", "DEFAULT"} {
			setForRole(path)
			assert.OK(t, openAndClose(ctx, Options{URL: url, Logger: quiet}))
		}
	}
}
