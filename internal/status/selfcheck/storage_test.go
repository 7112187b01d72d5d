package selfcheck

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/condition"
)

func TestDirectoryProof(t *testing.T) {
	for file, want := range map[string]string{
		"removed": "was removed", "superseded": "is superseded", "recovering": "member recover", "repairing": "a repair",
		"raft.forcing": "interrupted", "wal/0.wal": "of an etcd", "lineage-v1": "is damaged", "raft.pact/x": "not from this server",
		"raft.pact": "", "notes": "", "README": "",
	} {
		d := directoryProof{Dirs: datadir.Dirs{DataDir: t.TempDir()}}
		putFile(t, datadir.Database.In(d.DataDir), "x")
		putFile(t, filepath.Join(datadir.MemberDir(d.DataDir), file), "x")
		expectFinding(t, d.prove, want)
	}
}

func putFile(t *testing.T, path, text string) {
	t.Helper()
	_ = os.MkdirAll(filepath.Dir(path), 0o700) // the write fails too
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// expectFinding checks that a proof has a condition with the text, or none if that is empty.
func expectFinding(t *testing.T, proof condition.Proof, text string) {
	t.Helper()
	if e := proof(t.Context(), condition.Full); e.State.Well() != (text == "") || !strings.Contains(fmt.Sprint(e.Against, e.Text), text) {
		t.Errorf("got %+v, want %q", e, text)
	}
}
