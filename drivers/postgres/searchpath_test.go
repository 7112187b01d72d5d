package postgres

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// A search path does not select a log. So it keeps a log with the default name from being created, and an existing one gets a warning.
func TestSearchPath(t *testing.T) {
	url := pg.Database(t, sharedServer(t), fmt.Sprint("paths_", shared.n.Add(1)))
	separate := []string{
		"&search_path=a", "&search_path=%22$user%22,b,public", "&options=-c%20search_path%3Da", "&options=-cjit%3Doff%20--search-path%3Da",
	}
	for i, params := range separate {
		o := Options{URL: url + params, Logger: slog.New(slog.DiscardHandler)}
		if _, err := Open(t.Context(), o); err == nil || !strings.Contains(err.Error(), "--datastore-name") {
			t.Fatalf("%s: Open returned %v, want a refusal", params, err)
		}
		if _, err := NewDraft(t.Context(), o); err == nil || !strings.Contains(err.Error(), "--datastore-name") {
			t.Fatalf("%s: NewDraft returned %v, want a refusal", params, err)
		}
		o.Name = fmt.Sprint("named_", i)
		open(t, o)
	}
	warns := func(params string) bool {
		var log testlog.Log
		_ = open(t, Options{URL: url + params, Logger: slog.New(slog.NewTextHandler(&log, nil))}).Close()
		return strings.Contains(log.String(), "search_path does not select a store")
	}
	for _, params := range []string{"&search_path=%22$user%22,public,extensions", "&search_path=keelson", ""} {
		if warns(params) {
			t.Errorf("%s: got a warning, want none", params)
		}
	}
	for _, params := range separate {
		if !warns(params) {
			t.Errorf("%s: got no warning", params)
		}
	}
}
