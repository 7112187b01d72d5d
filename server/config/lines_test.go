package config

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestTyposHaveTheirLine(t *testing.T) {
	path := filepath.Join(t.TempDir(), "keelson.yaml")
	load := func(typo string) (Options, []Warning, error) {
		if err := os.WriteFile(path, []byte("# settings\nname: a\n"+typo+"\n\nmax-txn-ops: 200\nsnapshot-count: 100\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		return Load(Input{Args: []string{"--config-file=" + path}})
	}
	// The mistake is in the last line of each.
	for _, typo := range []string{
		"  data-dir: d", "\tdata-dir: d", "data-dir: d: e", "- data-dir: d",
		"quota-backend-bytes: lots", "enable-pprof: ture", "history-retention: one", "log-level: infoo", "sync: relaxd", "election-timeout: 1",
		"listen-client-urls: 10.0.0.1:2379", "advertise-client-urls: htps://10.0.0.1:2379", "listen-client-urls: http://10.0.0.1",
		"auto-compaction-mode: periodc", "auto-compaction-retention: soon", "backup-continuous: 5s", "initial-cluster-state: old",
		"datastore: postgress://h/d", "backup-too: /b", "data-dri: d", "feature-gates: Nothing=true", "tls-min-version: TLS9",
		"client-transport-security:\n  cert-fle: c", "client-transport-security:\n  cert-file: c\n key-file: k",
		"peer-transport-security:\n  auto-tls: 7",
	} {
		_, _, err := load(typo)
		want := fmt.Sprintf("%s: line %d: ", path, 3+strings.Count(typo, "\n"))
		if !errors.As(err, new(*FileError)) || !strings.HasPrefix(err.Error(), want) || strings.Count(err.Error(), ": line ") != 1 {
			t.Errorf("%q: got %v, want %s", typo, err, want)
		}
	}
	// The parser notices these only in a later line.
	for _, typo := range []string{"data-dir d", "data-dir:d", "data-dir = d", `data-dir: "d`, "data-dir: [d"} {
		if _, _, err := load(typo); !errors.As(err, new(*FileError)) || !strings.Contains(err.Error()+":", " line 3:") {
			t.Errorf("%q: got %v, want line 3", typo, err)
		}
	}
	o, warnings, err := load("log-levle: debug")
	if err != nil || !strings.Contains(fmt.Sprint(warnings), "unknown key in the configuration file: line 3") || o.LineOf("name") != 2 {
		t.Errorf("got %v, %v and line %d for an unknown key", warnings, err, o.LineOf("name"))
	}
}
