package migrate

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/etcd34"
)

func toSnapshot(t *testing.T, from Place) Options {
	return Options{From: from, To: Place{Kind: Snapshot, Where: filepath.Join(t.TempDir(), "snapshot")}, Logger: quiet()}
}

// The migration must name the keys of etcd's version 2 API as lost, but not those that were deleted or have expired.
func TestVersion2KeysAreLost(t *testing.T) {
	for _, name := range []string{"v2-log", "v2-snapshot"} {
		dir := etcd34.Dir(t, name)
		for _, from := range []Place{{Kind: EtcdDir, Where: dir}, {Kind: Snapshot, Where: filepath.Join(dir, etcdDatabase)}} {
			for _, ignore := range []bool{false, true} {
				o := toSnapshot(t, from)
				o.IgnoreWAL = ignore
				if _, err := Run(t.Context(), o); !errors.Is(err, ErrLoss) || !strings.HasSuffix(err.Error(), `: "/_hidden", "/late", "/network/config"`) {
					t.Errorf("%s, %v: got %v, want a loss of three keys", name, from, err)
					continue
				}
				o.Accept = true
				mustRun(t, o)
			}
		}
	}
	if _, err := Run(t.Context(), toSnapshot(t, Place{Kind: EtcdDir, Where: etcd34.Dir(t, "v2-deleted")})); err != nil {
		t.Errorf("all version 2 keys were deleted: %v", err)
	}
}

func TestVersion2KeysOfRunningServer(t *testing.T) {
	for answer, want := range map[string]string{
		`{"action":"get","node":{"dir":true,"nodes":[{"key":"/d","dir":true,"nodes":[{"key":"/d/a","value":""}]},{"key":"/e","dir":true}]}}`: "/d/a",
		`{"action":"get","node":{"dir":true}}`: "",
		`{}`:                                   "error",
		"":                                     "error",
	} {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if answer == "" || r.URL.Path != "/v2/keys/" || r.FormValue("recursive") != "true" {
				w.WriteHeader(http.StatusNotFound)
			}
			_, _ = io.WriteString(w, answer)
		}))
		keys, err := Client{}.v2Keys(t.Context(), s.URL)
		if got := strings.Join(keys, " "); err != nil != (want == "error") || err == nil && got != want {
			t.Errorf("%s: got %q, %v; want %q", answer, got, err, want)
		}
		s.Close()
	}
}
