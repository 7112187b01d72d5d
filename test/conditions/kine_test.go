package conditions

import (
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/operator"
)

func (s *server) startKine() (file string) {
	file = filepath.Join(s.DataDir, "state.db")
	s.startAs(launch.Verbatim, "kine", "--endpoint=sqlite://"+file, "--listen-address="+s.Endpoint, "--metrics-bind-address="+s.metrics).ready()
	s.Name = "kine" // as plans call it
	assert.OK(s.t, s.AwaitLog(s.t.Context(), "Kine available"))
	return file
}

// awaitInFile writes a key, and waits until kine's file has that write.
func (s *server) awaitInFile(file string) {
	query := fmt.Sprint("SELECT COUNT(*) FROM kine WHERE id = ", s.put("k", 1))
	await.Until(s.t, "the write in kine's file", func() bool {
		count, err := kinetest.Database{File: file}.Try(s.t, query)
		return err == nil && count == "1"
	})
}

var _ = bringsAbout(condition.KinePutBack, kineFileRemoved, kineFilePutBack, kineStoreRemoved)

func kineFileRemoved(t *testing.T) situation {
	s := newServer(t)
	file := s.startKine()
	s.put("k", 1)
	assert.OK(t, os.Remove(file))
	return situation{server: s}
}

func kineFilePutBack(t *testing.T) situation {
	s := newServer(t)
	file := s.startKine()
	kinetest.Database{File: file}.Query(t, "VACUUM INTO '"+file+".copy'")
	s.awaitInFile(file)
	assert.OK(t, os.Rename(file+".copy", file))
	return situation{server: s, hands: operator.Hands{remedy.ActionRun: func(step remedy.Step, _ string) {
		paste(t, step.Words.String())
		s.awaitInFile(file)
	}}}
}

func kineStoreRemoved(t *testing.T) situation {
	s, dir := newServer(t), t.TempDir()
	file := s.startKine()
	s.put("k", 1)
	assert.OK(t, os.RemoveAll(file+".keelson"))
	return situation{server: s, way: 1, hands: operator.Hands{remedy.ActionRun: func(step remedy.Step, _ string) {
		paste(t, "cd "+dir+" && "+step.Words.String())
	}}}
}

// The test keeps the write lock of the file, as a forgotten sqlite3 does.
var _ = bringsAbout(condition.KineUnnoted, func(t *testing.T) situation {
	s := newServer(t)
	file := s.startKine()
	db, err := sql.Open("sqlite3", file+"?_txlock=immediate")
	assert.OK(t, err)
	t.Cleanup(func() { db.Close() })
	tx, err := db.BeginTx(t.Context(), nil)
	assert.OK(t, err)
	s.put("k", 1)
	return situation{server: s, byHand: func() {
		assert.OK(t, tx.Rollback())
		s.awaitInFile(file)
	}}
})

func TestPlanSpellsSettingsForKine(t *testing.T) {
	t.Parallel()
	s := newServer(t)
	s.startKine()
	plan := s.awaitStatus(func(st status) bool { return st.has(condition.NoBackup) }).find(condition.NoBackup).Plan.String()
	if !strings.Contains(plan, "KEELSON_BACKUP_TO=") || strings.Contains(plan, "--backup-") {
		t.Errorf("the plan is: %s", plan)
	}
}
