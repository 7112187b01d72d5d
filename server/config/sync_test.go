package config

import (
	"slices"
	"strings"
	"testing"
)

func TestSync(t *testing.T) {
	o, _ := load(t, Input{Environ: []string{"KEELSON_SYNC=relaxed", "KEELSON_SYNC_RELAXED_PREFIXES=/a/, /b/,"}})
	if !o.Relaxed() || !slices.Equal(o.RelaxedPrefixes(), []string{"/a/", "/b/"}) {
		t.Errorf("got %q with %q", o.Sync, o.RelaxedPrefixes())
	}
	for args, want := range map[string]string{
		"--sync=off":                         "strict or relaxed",
		"--sync=relaxed --force-new-cluster": "needs --sync=strict",
		"--sync-interval=1m":                 "need --sync=relaxed",
		"--sync-relaxed-prefixes=/a":         "need --sync=relaxed",
		"--sync=relaxed --sync-interval=2h":  "from 1s to 1h",

		"--sync=relaxed --datastore=postgres://localhost/d":                                   "not for one on Postgres",
		"--sync=relaxed --name=a --peers=a=http://127.0.0.1:1":                                "member of a cluster",
		"--sync=relaxed --initial-cluster=default=http://localhost:2380,b=http://127.0.0.1:1": "member of a cluster",
	} {
		if _, _, err := Load(Input{Args: strings.Fields(args)}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", args, err, want)
		}
	}
	if _, _, err := Load(Input{Args: []string{"--sync=relaxed"}, Host: true}); err == nil || !strings.Contains(err.Error(), "--sync=relaxed") {
		t.Errorf("a host: got %v", err)
	}
}
