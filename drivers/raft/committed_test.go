package raft

import (
	"bytes"
	"log/slog"
	"os"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
)

func TestUnwritableCommitNoteIsLoggedOnce(t *testing.T) {
	dir := t.TempDir()
	if err := os.Mkdir(datadir.Committed.Beside(dir), 0o700); err != nil {
		t.Fatal(err)
	}
	var log bytes.Buffer
	n := &node{logger: slog.New(slog.NewTextHandler(&log, nil)), commitNote: openCommitNote(dir)}
	for index := range uint64(3) {
		n.commitNote.entry = entryID{index + 1, 1}
		n.writeCommitNote()
	}
	if strings.Count(log.String(), "is a directory") != 1 {
		t.Errorf("want one warning with the cause:\n%s", log.String())
	}
}
